-- Purpose  Reports a dead letter to its group, which continues without it. Idempotent.
-- KEYS     1 failed (set)  2 the task's hash
-- ARGV     1 id  then its follow-ups (see follow.lua)
-- Returns  nothing
-- Note     A task that has been rerun or deleted meanwhile is only removed from the set.
--#include follow
local failed, key, id = KEYS[1], KEYS[2], ARGV[1]
if redis.call('SISMEMBER', failed, id) == 0 then return end
if redis.pcall('HGET', key, 'state') == ARCHIVED then
  carry(key)
  local _, problem = follow(2, true)
  if problem then return redis.error_reply(problem) end
end
redis.call('SREM', failed, id)
