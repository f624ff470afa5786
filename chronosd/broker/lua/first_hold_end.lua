-- Purpose  Reads when the first of a queue's holds ends. The pause of a kind is not a hold.
-- KEYS     1 holds (zset: see holds)
-- Returns  the milliseconds until then, 0 if it has ended and may still have parked tasks; nil without a hold
--#include clock
--#include key_limits
local ends = redis.call('ZRANGE', KEYS[1], 0, 0, 'WITHSCORES')[2]
return ends and tonumber(ends) < FOREVER and math.max(ends / 1000 - now_ms, 0)
