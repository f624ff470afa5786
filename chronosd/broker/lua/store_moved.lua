-- Purpose  Stores a task that is being moved here from another queue, with all fields of its hash, and only once.
-- KEYS     1 its location: the stream, or a sorted set  2 its hash  3 its receipt (string)
-- ARGV     1 task key prefix  2 task id  3 milliseconds for which the receipt is kept
--          4 its score in the sorted set ('' = it is pending)  then the hash's fields and values
-- Returns  1 if the task is stored, or was stored before; 0 if another task has its id, and nothing was changed
--#include ready
local location, task, receipt = KEYS[1], KEYS[2], KEYS[3]
local prefix, id, receipt_ms, score = ARGV[1], ARGV[2], ARGV[3], ARGV[4]

if redis.call('EXISTS', receipt) == 1 then return 1 end
if redis.call('EXISTS', task) == 1 then return 0 end
redis.call(score == '' and 'XLEN' or 'ZCARD', location) -- raises if the key has another type

for i = 5, #ARGV, 2 do
  redis.call('HSET', task, ARGV[i], ARGV[i + 1])
end
if score == '' then ready(location, id, prefix) else redis.call('ZADD', location, score, id) end
redis.call('SET', receipt, '1', 'PX', receipt_ms)
return 1
