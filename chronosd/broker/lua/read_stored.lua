-- Purpose  Reads stored schedules: either the named schedules, or a page of the due schedules.
-- KEYS     1 timetable (hash)  2 due (zset)  3 fired (hash)  4 behind (string)
-- ARGV     1 how many due schedules to read, oldest first (0 = read by name)
--          2 offset among the schedules set aside as unreadable (score inf), which fill up the page  then the names
-- Returns  {now in milliseconds, the earliest next occurrence ('' = none), behind ('' = none), then per schedule
--          {name, definition, next occurrence, last enqueued occurrence}}, with nil for a missing value
--#include clock
local timetable, due, fired = KEYS[1], KEYS[2], KEYS[3]
local limit, aside_from = tonumber(ARGV[1]), ARGV[2]
local names, behind = { unpack(ARGV, 3) }, nil
if limit > 0 then
  names = redis.call('ZRANGEBYSCORE', due, '-inf', string.format('%.6f', now), 'LIMIT', 0, limit)
  for _, name in ipairs(redis.call('ZRANGEBYSCORE', due, 'inf', 'inf', 'LIMIT', aside_from, limit - #names)) do
    names[#names + 1] = name
  end
  behind = redis.pcall('GET', KEYS[4])
end
local out = { now_ms, redis.call('ZRANGE', due, 0, 0, 'WITHSCORES')[2] or '', type(behind) == 'string' and behind or '' }
if #names == 0 then return out end
local definitions, last = redis.call('HMGET', timetable, unpack(names)), redis.call('HMGET', fired, unpack(names))
for i, name in ipairs(names) do
  out[i + 3] = { name, definitions[i], redis.call('ZSCORE', due, name), last[i] }
end
return out
