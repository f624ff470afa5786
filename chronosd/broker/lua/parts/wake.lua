-- Part of other scripts. Makes a task pending if it sleeps until this event, which is a child's id or a signal's field.
--#include awaited
--#include ready
local function wake(stream, retry, prefix, id, event)
  if is_awaited(prefix .. id, event) and redis.call('ZREM', retry, id) == 1 then
    redis.call('HDEL', prefix .. id, 'awaits', 'awaits_any')
    ready(stream, id, prefix)
  end
end
