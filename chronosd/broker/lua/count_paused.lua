-- Purpose  Counts the pending tasks that wait for a paused kind: its parked tasks, and all tasks of the ordered keys
--          whose next task has that kind. It omits tasks that no worker has reached, and keys beyond MAX_KEYS.
-- KEYS     1 waiting  2 throttled  3 parked (zsets)  4 flow (hash): see index
-- ARGV     1 task key prefix  2 the kind
-- Returns  the count
--#include hold_of
local waiting, kind, MAX_KEYS = KEYS[1], ARGV[2], 1000
local total = redis.call('ZLEXCOUNT', KEYS[3], '[' .. kind .. '\1', '(' .. kind .. '\2')
local limits = key_limits_in(redis.call('HGET', KEYS[4], 'limits'))
if not (limits and limits.per_key and limits.per_key.is_ordered) then return total end
for _, key in ipairs(redis.call('ZRANGE', KEYS[2], -MAX_KEYS, -1)) do
  if held_bytes > MAX_HELD_BYTES then break end
  local low, high = '[' .. key .. '\1', '(' .. key .. '\2'
  local first = redis.call('ZRANGEBYLEX', waiting, low, high, 'LIMIT', 0, 1)[1]
  if first and hold_of(ARGV[1], key, first, FOREVER) == kind .. '\1' .. key then
    total = total + redis.call('ZLEXCOUNT', waiting, low, high)
  end
end
return total
