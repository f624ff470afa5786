-- Part of other scripts. Archives a waiting task as cancelled, so that a rerun continues after its steps.
--#include ending
--#include unique
local CLOCKS = 5 -- seconds by which the clocks of a worker and the server may differ

-- Whether a cancellation archives this waiting task, instead of deleting it.
local function is_resumable(key, msg, archived)
  local steps, sid = unpack(redis.call('HMGET', key, 'steps', 'sid')) -- without `sid`: see take.lua
  local has_own_steps = steps and (sid or string.find(msg, '"state":' .. ARCHIVED, 1, true))
  if not has_own_steps or has_discard(msg) or type(redis.pcall('ZCARD', archived)) == 'table' then return false end
  for _, field in ipairs(redis.call('HKEYS', key)) do
    if string.sub(field, 1, 5) == 'step:' then return true end
  end
  return false
end

-- A sleep is stored as done when it begins, so a rerun would skip the rest of it. See tasks/steps.py.
local function reopen_sleep(key, wakes_at)
  local fields, nearest, name, end_at = redis.call('HGETALL', key), CLOCKS, nil, nil
  for f = 1, #fields, 2 do
    local at = string.sub(fields[f], 1, 5) == 'step:' and string.match(fields[f + 1], '^(%d+%.%d%d%d) $')
    if at and math.abs(at - wakes_at) < nearest then nearest, name, end_at = math.abs(at - wakes_at), fields[f], at end
  end
  if name then redis.call('HSET', key, name, '{"until":' .. end_at .. ',"is_timer":true}\n') end
end

-- The caller has taken the task out of the stream and the sets. `due_at` was its score in `retry`, if any.
local function archive_resumable(prefix, id, msg, archived, due_at)
  local key = prefix .. id
  local has_event = redis.call('HDEL', key, 'awaits', 'awaits_any') > 0
  if due_at and not has_event and not text_of(msg, 'last_err') then reopen_sleep(key, due_at) end
  redis.call('HSET', key, 'cancel', '0-0') -- no attempt has this entry
  end_task(prefix, id, archived, 'cancelled')
end
