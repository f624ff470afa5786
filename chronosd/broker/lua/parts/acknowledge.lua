-- Part of other scripts. Acknowledges a delivered entry and deletes it. Every transition out of "active" begins here.
-- Returns false, and changes nothing, if the entry is not pending, because another worker has moved the task.
-- A server at its memory limit accepts XACK as a script's first write, and any write after it.
local function acknowledge(stream, group, entry)
  if redis.call('XACK', stream, group, entry) == 0 then return false end
  redis.call('XDEL', stream, entry)
  return true
end
