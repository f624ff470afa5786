-- Purpose  Records a schedule's latest task and its outcome, unless a later task is recorded.
-- KEYS     1 outcome (hash: rank, task, outcome, at = unix seconds of the write)  2 timetable (hash)
-- ARGV     1 the task's rank, which is higher for a later task  2 its id  3 its outcome ('' = it has not ended)
--          4 seconds for which the record is kept  5 the name of a stored schedule that must exist ('' = none)
-- Returns  nothing
local key, timetable = KEYS[1], KEYS[2]
local rank, task, outcome, seconds, name = tonumber(ARGV[1]), unpack(ARGV, 2, 5)

if name ~= '' and redis.call('HEXISTS', timetable, name) == 0 then return end
local known = tonumber(redis.call('HGET', key, 'rank')) or -1
if rank < known or (rank == known and outcome == '') then return end -- a quick task ends before its start is recorded
redis.call('HSET', key, 'rank', ARGV[1], 'task', task, 'outcome', outcome, 'at', redis.call('TIME')[1])
redis.call('EXPIRE', key, seconds)
