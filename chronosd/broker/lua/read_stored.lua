-- Purpose  Reads stored schedules: those with the given names, or else those that are next.
-- KEYS     1 timetable (hash)  2 due (zset)  3 fired (hash)
-- ARGV     1 how many due schedules to read, oldest first (0 = read by name)  then the names
-- Returns  {now in milliseconds, the earliest next occurrence ('' = none), then per schedule {name, definition,
--          next occurrence, last enqueued occurrence}}, with nil for what a schedule lacks
--#include clock
local timetable, due, fired = KEYS[1], KEYS[2], KEYS[3]
local names = ARGV[1] == '0' and { unpack(ARGV, 2) }
  or redis.call('ZRANGEBYSCORE', due, '-inf', string.format('%.6f', now), 'LIMIT', 0, ARGV[1])
local out = { now_ms, redis.call('ZRANGE', due, 0, 0, 'WITHSCORES')[2] or '' }
if #names == 0 then return out end
local definitions, last = redis.call('HMGET', timetable, unpack(names)), redis.call('HMGET', fired, unpack(names))
for i, name in ipairs(names) do
  out[i + 2] = { name, definitions[i], redis.call('ZSCORE', due, name), last[i] }
end
return out
