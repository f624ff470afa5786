-- Purpose  Estimates the memory usage of a queue's tasks in one state, from an evenly spaced sample.
-- KEYS     1 scheduled, retry, archived or completed (zset)
-- ARGV     1 task key prefix  2 the maximum number of tasks to read
-- Returns  {the number of tasks, their estimated bytes}
-- Note     MEMORY USAGE would need another permission. The estimate omits the allocator's rounding, so it is low.
local set, prefix = KEYS[1], ARGV[1]
local OVERHEAD = 150 -- bytes per key and set member, in addition to their names
local count = redis.call('ZCARD', set)
local samples, bytes = math.min(count, tonumber(ARGV[2])), 0
if samples == 0 then return { 0, 0 } end

for i = 1, samples do
  local rank = math.floor((i - 0.5) * count / samples)
  local id = redis.call('ZRANGE', set, rank, rank)[1]
  local key = prefix .. id
  bytes = bytes + OVERHEAD + #key + #id
  for _, field in ipairs(redis.pcall('HKEYS', key)) do -- for a key of the wrong type, the error has no items
    bytes = bytes + #field + redis.call('HSTRLEN', key, field)
  end
end
return { count, math.floor(bytes / samples * count) }
