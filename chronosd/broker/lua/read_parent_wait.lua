-- Purpose  Reads a parent's state and its step for one child, without returning the list of its other awaited events.
-- KEYS     1 the parent's hash
-- ARGV     1 the field of the step  2 id of the child
-- Returns  {state, the step, 1 if the parent sleeps until this child has ended}
--#include awaited
local key, field, child = KEYS[1], ARGV[1], ARGV[2]
local state, step = unpack(redis.call('HMGET', key, 'state', field))
return { state, step, is_awaited(key, child) and 1 or 0 }
