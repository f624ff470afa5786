-- Purpose  Stores the problems that one daemon has found in itself, and takes or renews the lease that decides which
--          daemon sends the alerts.
-- KEYS     1 alerts (hash: see inspector/alerts/store.py; the field "sender" names the leader)
-- ARGV     1 daemon  2 its own problems  3 the length of the lease in milliseconds  4 seconds to keep the hash
--          then the running daemons, except other daemons whose alert passes fail (none = they are unknown)
-- Returns  {now in milliseconds, the fields and values of the hash}
-- Note     The lease is void if its holder is not among the running daemons, or if it would last far beyond its length,
--          as after the clock was set back.
--#include clock
local key, daemon, problems, length, kept_s = KEYS[1], ARGV[1], ARGV[2], tonumber(ARGV[3]), ARGV[4]
local running = {}
for i = 5, #ARGV do running[ARGV[i]] = true end

local leader, ends = unpack(redis.call('HMGET', key, 'sender', 'until'))
local left = (tonumber(ends) or 0) - now_ms
local is_gone = running[daemon] and not running[leader]
if leader == daemon or is_gone or left <= 0 or left > 2 * length then
  redis.call('HSET', key, 'sender', daemon, 'until', string.format('%d', now_ms + length))
end
redis.call('HSET', key, 'daemon ' .. daemon, now_ms .. ' ' .. problems)
redis.call('EXPIRE', key, kept_s)
return { now_ms, redis.call('HGETALL', key) }
