-- Purpose  Reads the memory usage of the server that stores a queue. It is a script so that a cluster routes it by key.
-- KEYS     1 archived (zset), which is not read
-- ARGV     none
-- Returns  {bytes that count towards maxmemory, maxmemory or else the machine's memory (0 = unknown)};
--          false if the server or its ACL forbids INFO
local info = redis.pcall('INFO', 'memory')
if type(info) ~= 'string' then return false end

local function field(name)
  return tonumber(string.match(info, '\n' .. name .. ':(%d+)')) or 0
end

local capacity = field('maxmemory')
if capacity == 0 then capacity = field('total_system_memory') end
return { field('used_memory') - field('mem_not_counted_for_evict'), capacity }
