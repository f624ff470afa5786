-- Purpose  Sets the definition and the next occurrence of a stored schedule, unless it has changed since it was read.
-- KEYS     1 timetable (hash)  2 due (zset)  3 listed (zset)  4 fired (hash)  5 outcome (hash)
-- ARGV     1 name  2 definition ('' = none) and 3 score in due ('' = paused), as they were read
--          4 the new definition ('' = delete the schedule)  5 the new score
-- Returns  1 if the schedule has the new values, 0 if it has changed since it was read
local timetable, due, listed, fired, outcome = unpack(KEYS, 1, 5)
local name, read_definition, read_score, definition, score = unpack(ARGV, 1, 5)
local found, found_score = redis.call('HGET', timetable, name), redis.call('ZSCORE', due, name)
redis.call('ZSCORE', listed, name) -- raises before the first write if the key is not a sorted set
local function is(a_definition, a_score)
  return (found or '') == a_definition and (found and found_score or '') == a_score
end
-- A schedule that already has the new values is accepted too, because the call may have been resent.
if not (is(read_definition, read_score) or is(definition, score)) then return 0 end

-- Removals come first, because after a removal a server at its memory limit accepts the other writes.
if definition == '' then
  redis.call('HDEL', fired, name)
  redis.call('DEL', outcome)
end
if score == '' then redis.call('ZREM', due, name) else redis.call('ZADD', due, score, name) end
redis.call('HSET', timetable, name, definition) -- in every case, because a confirmation needs a write
if definition == '' then
  redis.call('HDEL', timetable, name)
  redis.call('ZREM', listed, name)
else
  redis.call('ZADD', listed, 0, name)
end
return 1
