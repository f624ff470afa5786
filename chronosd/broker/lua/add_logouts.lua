-- Purpose  Records sessions of the console as ended, and forgets those whose cookies have expired.
-- KEYS     1 logouts (zset)
-- ARGV     1 the latest expiry to forget (unix seconds)  2 the set's time to live (seconds),
--          then for each session its cookie's expiry (unix seconds) and its id
-- Returns  nothing
-- Note     Works on a full server, which lets a script continue once it has made a write that needs no memory.
local logouts, expired_at, kept_s = KEYS[1], ARGV[1], ARGV[2]
redis.call('ZREMRANGEBYSCORE', logouts, '-inf', expired_at)
for i = 3, #ARGV, 2 do redis.call('ZADD', logouts, ARGV[i], ARGV[i + 1]) end
redis.call('EXPIRE', logouts, kept_s)
