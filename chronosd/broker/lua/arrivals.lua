-- Purpose  Reads the tasks that a blocking read has just delivered to a consumer from any of several queues, and
--          marks them active, as fetch.lua does. It is sent together with the read, when the entries are not
--          known yet: it takes from each queue the entry that is pending for the consumer and newer than any it has
--          seen.
-- KEYS     per queue: 1 stream (stream)  2 scheduled  3 retry  4 archived  5 completed (zsets)
-- ARGV     1 group  2 consumer  3 budget (message bytes that one reply may carry)
--          then per queue: task key prefix, the newest entry seen ('' = none)
-- Returns  {unix ms, then three for each queue with an entry: its index (0 = the first), rows and gone, as in
--          fetch.lua}. A blocking read delivers at most one entry of each queue.
local group, consumer, budget = ARGV[1], ARGV[2], tonumber(ARGV[3])
local stream, prefix, sets, rows, gone, n
--#include clock
--#include take

local out = { tonumber(now_ms) }
for q = 0, #KEYS / 5 - 1 do
  local k, seen = q * 5, ARGV[5 + q * 2]
  local from = seen == '' and '-' or '(' .. seen
  local pending = redis.pcall('XPENDING', KEYS[k + 1], group, from, '+', 1, consumer)
  if pending[1] then -- else there is nothing, or no group
    stream, prefix = KEYS[k + 1], ARGV[4 + q * 2]
    sets = { [SCHEDULED] = KEYS[k + 2], [RETRY] = KEYS[k + 3], [ARCHIVED] = KEYS[k + 4], [COMPLETED] = KEYS[k + 5] }
    rows, gone, n = {}, {}, 0
    take_own(pending[1][1])
    local last = #out
    out[last + 1], out[last + 2], out[last + 3] = q, rows, gone
  end
end
return out
