-- Part of other scripts. Makes a task pending if it sleeps until this event, which is a child's id or a signal's field.
--#include awaited
--#include clock
--#include ready
local function wake(stream, retry, prefix, id, event)
  if is_awaited(prefix .. id, event) and redis.call('ZREM', retry, id) == 1 then
    redis.call('HDEL', prefix .. id, 'awaits', 'awaits_any', 'awaits_left')
    ready(stream, id, prefix)
  end
end

-- The seconds by which a child's success delays the wake of a parent that awaits `left` further children, so that one
-- replay serves many of them.
local function gathering_s(left) return math.min(left * 0.05, 1) end

-- Wakes a parent for a child's success: at once, unless the parent has `awaits_left` and this is not its last child.
local function wake_for_success(stream, retry, prefix, id, child)
  local key = prefix .. id
  local left = (tonumber(redis.call('HGET', key, 'awaits_left')) or 1) - 1
  if left < 1 then return wake(stream, retry, prefix, id, child) end
  if not is_awaited(key, child) then return end
  redis.call('HSET', key, 'awaits_left', left) -- a success that is reported twice only wakes the parent earlier
  redis.call('ZADD', retry, 'XX', 'LT', string.format('%.3f', now + gathering_s(left)), id)
end
