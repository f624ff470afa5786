-- Purpose  Restores the full TTL of the unique locks of tasks in retry. A chronos-go server shortens a lock to a
--          minute while it runs the task, and does not restore it when it retries the task.
-- KEYS     1 retry (zset, score = due in unix seconds)
-- ARGV     1 task key prefix  2 how many tasks to skip, from the latest due time  3 the maximum number to check
-- Returns  the number of tasks checked
-- Note     Tasks without a TTL in their hash are left alone; they were enqueued by chronos-go, or have no lock.
--#include clock
--#include unique
local prefix, first, most = ARGV[1], tonumber(ARGV[2]), tonumber(ARGV[3])

-- The set is read from its end. Due tasks leave at its beginning, so no task is missed.
local tasks = redis.call('ZRANGE', KEYS[1], first, first + most - 1, 'REV', 'WITHSCORES')
for i = 1, #tasks, 2 do
  local id, wait = tasks[i], math.min(math.max(tonumber(tasks[i + 1]) - now, 0), 1e9)
  local key = prefix .. id
  local ttl = lock_ms(redis.pcall('HGET', key, 'unique_ttl'))
  local lock = ttl and lock_of(message_of(key), prefix)
  if lock then hold(lock, id, math.ceil(wait * 1000) + ttl, prefix) end
end
return #tasks / 2
