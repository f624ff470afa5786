-- Purpose  Sets a field of a task's hash, if the given run still owns the task.
-- KEYS     1 stream (stream; not accessed, it only selects the hash slot)
-- ARGV     1 task key, 2 entry, 3 field, 4 value
-- Returns  1, or 0 if the run no longer owns the task
local key, entry, field, value = ARGV[1], ARGV[2], ARGV[3], ARGV[4]

if redis.pcall('HGET', key, 'sid') ~= entry then return 0 end
redis.call('HSET', key, field, value)
return 1
