-- Purpose  Ends the claim on a workflow's check, and schedules the next check. A check requested meanwhile is kept.
-- KEYS     1 workflows (zset: see workflows/checks.py)
-- ARGV     1 id of the workflow  2 score of the claim ('' = none)
--          3 the latest time of the next check, in unix seconds (0 = a request, '' = none)
-- Returns  nothing
local checks, root, claim, at = KEYS[1], ARGV[1], tonumber(ARGV[2]), tonumber(ARGV[3])
local score = tonumber(redis.call('ZSCORE', checks, root) or '')
if score and score ~= claim and not (at and (at == 0 or at < score)) then return end
redis.call('ZREM', checks, root) -- first, so that a server at its memory limit accepts ZADD
if at then
  redis.call('ZADD', checks, ARGV[3], root)
  redis.call('EXPIRE', checks, 604800)
end
