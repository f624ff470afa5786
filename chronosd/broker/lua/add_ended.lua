-- Purpose  Appends an entry to a queue's history, and deletes the oldest entries that exceed its age or size limit.
-- KEYS     1 ended (stream). An entry has the fields `from` and `to` (the total bytes ever added, before and after
--          this entry), then `values` and `records`
-- ARGV     1 maximum age in milliseconds  2 maximum size in bytes  3 the memory that the entry uses, in bytes
--          4 '1' if the records have arguments and results, else '0'  5 the records, one per line
-- Returns  nothing. XADD is the first write, so that a server at its memory limit rejects the script.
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
