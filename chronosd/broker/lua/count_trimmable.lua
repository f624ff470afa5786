-- Purpose  Counts the finished tasks of one set that trim.lua would delete.
-- KEYS     1 archived or completed (zset)
-- ARGV     1 age in milliseconds: a task whose score is this far in the past is too old ('' = no limit)
--          2 the maximum number to keep (0 = no limit)
-- Returns  the count
--#include clock
local set, age, keep = KEYS[1], ARGV[1], tonumber(ARGV[2])
local aged, over = 0, 0

if age ~= '' then
  aged = redis.call('ZCOUNT', set, '-inf', string.format('%.6f', now - tonumber(age) / 1000))
end
if keep > 0 then over = redis.call('ZCARD', set) - keep end
return math.max(aged, over)
