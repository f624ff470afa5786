-- Purpose  Claims the workflow checks that are due, for ten seconds. See workflows/checks.py.
-- KEYS     1 workflows (zset)
-- ARGV     1 the maximum number to claim
-- Returns  {workflow ids and their new scores, alternating; the server's time in unix seconds; the size of the set}
--#include clock
local checks, due, claimed = KEYS[1], string.format('%.6f', now), {}
local found = redis.call('ZRANGEBYSCORE', checks, '-' .. due, due, 'WITHSCORES', 'LIMIT', 0, ARGV[1])
redis.call('EXPIRE', checks, 604800) -- first, so that a server at its memory limit accepts ZADD
for i = 1, #found, 2 do
  claimed[i], claimed[i + 1] = found[i], string.format('%.6f', (now + 10) * (tonumber(found[i + 1]) > 0 and 1 or -1))
  redis.call('ZADD', checks, claimed[i + 1], found[i])
end
return { claimed, due, redis.call('ZCARD', checks) }
