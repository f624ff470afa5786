-- Purpose  Holds the tasks of a kind, or those of its tasks that have one key: see parts/holds.lua.
-- KEYS     1 holds (zset)  2 hold_reasons (hash)  3 refused (zset)
-- ARGV     1 the hold's scope  2 its duration in microseconds  3 the reason  4 the refused task's id
--          5 that task's delay in milliseconds
-- Returns  nothing
-- Note     A new hold never shortens an existing hold. It replaces a mark, which the next parking restores.
--#include clock
--#include key_limits
local holds, reasons, refused, scope, delay_ms = KEYS[1], KEYS[2], KEYS[3], ARGV[1], tonumber(ARGV[5])
redis.call('ZREMRANGEBYSCORE', refused, '-inf', now_ms) -- a full server accepts this as the first write
local is_kind = not string.find(scope, '\1', 1, true)
if is_kind and tonumber(redis.call('ZSCORE', holds, scope) or 0) > FOREVER then scope = scope .. '\2' end -- paused
local ends, earlier = now * 1e6 + ARGV[2], tonumber(redis.call('ZSCORE', holds, scope) or 0)
if ends > earlier or redis.call('HEXISTS', reasons, scope) == 0 then
  redis.call('ZADD', holds, string.format('%d', ends), scope)
  redis.call('HSET', reasons, scope, ARGV[3])
end
redis.call('ZADD', refused, string.format('%d', now_ms + delay_ms), ARGV[4])
if redis.call('PTTL', refused) < delay_ms then redis.call('PEXPIRE', refused, delay_ms) end
