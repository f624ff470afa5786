-- Purpose  Sets the running mark of tasks whose run has outlived the cycle in which it was fetched.
-- KEYS     1 stream (stream; not accessed, it only selects the hash slot)
-- ARGV     1 task key prefix, then per task: entry, id
-- Returns  the number of marked tasks
-- Note     started_at is valid while run equals sid. A cycle takes milliseconds, so the current time is near enough.
--          A run that was marked before its start is marked again later, and keeps the first time.
--#include clock
local prefix, marked = ARGV[1], 0

for i = 2, #ARGV, 2 do
  local entry, key = ARGV[i], prefix .. ARGV[i + 1]
  local task = redis.pcall('HMGET', key, 'sid', 'run')
  if task[1] == entry then
    if task[2] ~= entry then redis.call('HSET', key, 'run', entry, 'started_at', now_ms) end
    marked = marked + 1
  end
end
return marked
