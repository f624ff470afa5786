-- Purpose  Makes a task pending if it sleeps until this child has ended. Idempotent.
-- KEYS     1 stream (stream)  2 retry (zset)
-- ARGV     1 task key prefix  2 id of the parent  3 id of the child
-- Returns  nothing
--#include wake
wake(KEYS[1], KEYS[2], ARGV[1], ARGV[2], ARGV[3])
