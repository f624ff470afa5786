-- Purpose  Makes a task pending if it sleeps until this child has ended. A repetition does no harm.
-- KEYS     1 stream (stream)  2 retry (zset)
-- ARGV     1 task key prefix  2 id of the parent  3 id of the child  4 '1' if the child has succeeded
-- Returns  nothing
--#include wake
local stream, retry, prefix, id, child = KEYS[1], KEYS[2], ARGV[1], ARGV[2], ARGV[3]
if ARGV[4] == '1' then return wake_for_success(stream, retry, prefix, id, child) end
local has_other_waits = is_awaited(prefix .. id, child) and redis.call('HEXISTS', prefix .. id, 'awaits_any') == 1
wake(stream, retry, prefix, id, child)
-- The failure may make the parent cancel its other children, so it must not wait for them.
if has_other_waits then redis.call('HSET', prefix .. id, 'rank', 'parent') end
