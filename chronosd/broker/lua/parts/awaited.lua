-- Part of other scripts. Whether a task sleeps until this event: the id of a child, or a signal's field.
local function is_awaited(key, event)
  local first, all = unpack(redis.call('HMGET', key, 'awaits', 'awaits_any'))
  if not first then return false end
  return first == event or string.find('\n' .. (all or ''), '\n' .. event .. '\n', 1, true) ~= nil
end
