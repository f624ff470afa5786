-- Purpose  Appends an entry to a queue's history, and deletes the oldest entries beyond its age and size.
-- KEYS     1 ended (stream). An entry has the fields `from` and `to`, the bytes that had ever been added before and
--          after it, then `values` and `records`
-- ARGV     1 age in milliseconds  2 size in bytes  3 the memory that the entry takes, in bytes
--          4 '1' if the records have arguments and results, else '0'  5 the records, a line each
-- Returns  nothing. XADD is the first write, so that a full server rejects the script.
local key, age, size, cost = KEYS[1], tonumber(ARGV[1]), tonumber(ARGV[2]), tonumber(ARGV[3])
local MAX_DELETED = 200 -- after the size was lowered, later calls delete the rest

local function count(entry, index) -- an entry that another program has added counts as the oldest
  return entry and tonumber(entry[2][index]) or 0
end

local from = count(redis.call('XREVRANGE', key, '+', '-', 'COUNT', 1)[1], 4)
local oldest = math.max(redis.call('TIME')[1] * 1000 - age, 0)
redis.call(
  'XADD', key, 'MINID', string.format('%.0f', oldest), '*',
  'from', string.format('%.0f', from), 'to', string.format('%.0f', from + cost), 'values', ARGV[4], 'records', ARGV[5]
)
redis.call('PEXPIRE', key, ARGV[1])
for _ = 1, MAX_DELETED do
  local first = redis.call('XRANGE', key, '-', '+', 'COUNT', 1)[1]
  if not first or count(first, 2) >= from + cost - size then break end
  redis.call('XDEL', key, first[1])
end
