-- Part of other scripts. Ends a provisional sleep (one that wakes early to check for more work), when an operator
-- wakes the task. Any other sleep is stored as done when it begins.
-- See handlers/durable/early_wakes.py, and sleep_until in tasks/steps.py.
local function skip_sleep(key)
  local is_read, note = pcall(cjson.decode, redis.call('HGET', key, 'step:\31!sleep') or '{}')
  if not (is_read and type(note) == 'table' and type(note.timer) == 'string') then return end
  local field = 'step:' .. note.timer
  local end_at = string.match(redis.call('HGET', key, field) or '', '^{"until":([%d.]+),"is_timer":true}\n$')
  local SLEEP_MARK = ' '
  if end_at then redis.call('HSET', key, field, string.format('%.3f', end_at) .. SLEEP_MARK) end
end
