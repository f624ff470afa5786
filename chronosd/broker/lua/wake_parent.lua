-- Purpose  Makes a task pending if it sleeps until this child has ended. A repetition does no harm.
-- KEYS     1 stream (stream)  2 retry (zset)
-- ARGV     1 task key prefix  2 id of the parent  3 id of the child  4 '1' if the child has succeeded
-- Returns  nothing
--#include wake
local wake_parent = ARGV[4] == '1' and wake_for_success or wake
wake_parent(KEYS[1], KEYS[2], ARGV[1], ARGV[2], ARGV[3])
