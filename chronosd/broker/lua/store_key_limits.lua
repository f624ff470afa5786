-- Purpose  Stores a queue's limits per key or kind, or renews them if they are stored already. After a change the index
--          is rebuilt, because the limits decide how it lists a task.
-- KEYS     1 flow (hash: see index)
-- ARGV     1 the limits (JSON; '' = none)  2 '1' = replace different stored limits, '0' = keep them
-- Returns  'stored' | 'renewed' | 'unchanged'
--#include clock
local flow, limits, may_replace = KEYS[1], ARGV[1], ARGV[2] == '1'
local stored = redis.call('HGET', flow, 'limits') or ''
if stored == limits and limits == '' or stored ~= limits and stored ~= '' and not may_replace then return 'unchanged' end

-- A server at its memory limit rejects HSET as a script's first write, but accepts it after HDEL.
redis.call('HDEL', flow, 'renewed_at')
if stored ~= limits then
  redis.call('HSET', flow, 'turn', '0')
  redis.call('HDEL', flow, 'limits', 'cursor')
end
if limits ~= '' then redis.call('HSET', flow, 'limits', limits, 'renewed_at', now_ms) end
return stored == limits and 'renewed' or 'stored'
