-- Part of other scripts. Whether a task sleeps until the given event, which is a child's id or a signal's field.
local function is_awaited(key, event)
  local first, all = unpack(redis.call('HMGET', key, 'awaits', 'awaits_any'))
  if not first then return false end
  return first == event or string.find('\n' .. (all or ''), '\n' .. event .. '\n', 1, true) ~= nil
end
