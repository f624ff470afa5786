-- Purpose  Stores, pauses, resumes or deletes a stored schedule.
-- KEYS     1 timetable (hash)  2 due (zset; score 'inf' = a daemon could not read the definition)
--          3 listed (zset)  4 fired (hash)
-- ARGV     1 name  2 'store' | 'pause' | 'resume' | 'delete'
--          3 the next occurrence in unix seconds, unless the schedule keeps its own ('' = store it paused)
--          4 to store: the definition  5 its times
-- Returns  1 if anything has changed, else 0
local timetable, due, listed, fired = unpack(KEYS, 1, 4)
local name, verb, next_at, definition, spec = unpack(ARGV, 1, 5)
local before, score = redis.call('HGET', timetable, name), redis.call('ZSCORE', due, name)
local is_listed = redis.call('ZSCORE', listed, name)

if verb == 'store' then
  if definition == before and score ~= 'inf' and is_listed then return 0 end
  local is_read, old = pcall(cjson.decode, before or '')
  local keeps_time = is_read and type(old) == 'table' and old.spec == spec and score ~= 'inf'
  local is_paused = next_at == '' or (before and not score)
  redis.call('HSET', timetable, name, definition)
  redis.call('ZADD', listed, 0, name)
  if not is_paused and not keeps_time then redis.call('ZADD', due, next_at, name) end
  return 1
end
if not before then return 0 end
if verb == 'pause' then return redis.call('ZREM', due, name) end
if verb == 'resume' then
  if score and score ~= 'inf' then return 0 end
  redis.call('ZADD', due, next_at, name)
  return 1
end
redis.call('HDEL', fired, name)
redis.call('HDEL', timetable, name)
redis.call('ZREM', due, name)
redis.call('ZREM', listed, name)
return 1
