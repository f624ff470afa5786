-- Purpose  Counts the consecutive tasks in the retry set that are all sleeping, or all failed, so that a search for the
--          other sort can skip them. Changes nothing.
-- KEYS     1 retry (zset)
-- ARGV     1 the rank at which to begin  2 the maximum count  3 task key prefix
--          4 budget (message bytes that the script may read)  5 '1' to count sleeping tasks, '' to count failed tasks
-- Returns  the count, which also stops at any task whose message is missing, unusual or beyond the budget
local first, most, prefix, budget = tonumber(ARGV[1]), tonumber(ARGV[2]), ARGV[3], tonumber(ARGV[4])
local counts_sleeping = ARGV[5] == '1'

local function is_counted(msg)
  if string.find(msg, ',"last_err":"[^"]') then return not counts_sleeping end -- in a string, quotes are escaped
  return counts_sleeping and string.find(msg, ',"max_retry":', 1, true) and not string.find(msg, '"last_err"', 1, true)
end

local ids = redis.call('ZRANGE', KEYS[1], first, first + most - 1)
for i, id in ipairs(ids) do
  local size = redis.pcall('HSTRLEN', prefix .. id, 'msg')
  if type(size) ~= 'number' or size == 0 or size > budget then return i - 1 end
  budget = budget - size
  if not is_counted(redis.call('HGET', prefix .. id, 'msg')) then return i - 1 end
end
return #ids
