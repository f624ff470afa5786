-- Purpose  Reads, for each of several queues, whether any of its keys has a limit or a pause.
-- KEYS     per queue: flow (hash: see index)
-- ARGV     1 the number of queues (on a cluster, a script gets one more key)
-- Returns  per queue: 1 or 0
--#include has_index
local replies = {}
for index = 1, tonumber(ARGV[1]) do
  local flow = KEYS[index]
  local is_indexed, has_overrides = has_index(flow)
  replies[index] = (has_overrides or is_indexed and redis.pcall('HEXISTS', flow, 'limits') == 1) and 1 or 0
end
return replies
