-- Purpose  Records a schedule's latest task and its outcome, unless a later task is recorded. The latest task that
--          has finished, or has failed an attempt ('retried'), is also recorded, in the same way.
-- KEYS     1 outcome (hash: see tasks/outcomes.py)  2 timetable (hash)
-- ARGV     1 the task's rank, which is higher for a later task  2 its id  3 its outcome ('' = it has not ended)
--          4 seconds for which the record is kept  5 the name of a stored schedule that must exist ('' = none)
--          6 the id of the task that has finished ('' = none has)
-- Returns  nothing
local key, timetable = KEYS[1], KEYS[2]
local rank, task, outcome, seconds, name, finished_id = tonumber(ARGV[1]), unpack(ARGV, 2, 6)

if name ~= '' and redis.call('HEXISTS', timetable, name) == 0 then return end
local ranks, now = redis.call('HMGET', key, 'rank', 'finished_rank'), redis.call('TIME')[1]
local known, known_finished = tonumber(ranks[1]) or -1, tonumber(ranks[2]) or -1
if finished_id ~= '' and rank >= known_finished then
  redis.call('HSET', key, 'finished_rank', ARGV[1], 'finished_task', task, 'finished_outcome', outcome,
    'finished_at', now, 'finished_id', finished_id)
end
if outcome == 'retried' then outcome = '' end -- the task has not ended
if rank < known or (rank == known and outcome == '') then return end -- a quick task ends before its start is recorded
redis.call('HSET', key, 'rank', ARGV[1], 'task', task, 'outcome', outcome, 'at', now)
redis.call('EXPIRE', key, seconds)
