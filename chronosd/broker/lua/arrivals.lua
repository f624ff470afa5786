-- Purpose  Reads the tasks that a blocking read has just delivered to a consumer from any of several queues, and
--          marks them active, as fetch.lua does. The script is sent together with the read, before the entries are
--          known, so it looks in each queue for the consumer's first pending entry after the newest entry seen.
-- KEYS     per queue: 1 stream (stream)  2 scheduled  3 retry  4 archived  5 completed (zsets)
-- ARGV     1 group  2 consumer  3 budget (message bytes that one reply may carry)
--          then per queue: task key prefix, the newest entry that the consumer has seen ('' = none)
-- Returns  {unix ms, then three values for each queue with an entry: the queue's index (from 0), and rows and gone as
--          in fetch.lua}. A blocking read delivers at most one entry per queue.
local group, consumer, budget = ARGV[1], ARGV[2], tonumber(ARGV[3])
local stream, prefix, sets, rows, gone, n
--#include clock
--#include take

local out = { tonumber(now_ms) }
for q = 0, #KEYS / 5 - 1 do
  local k, seen = q * 5, ARGV[5 + q * 2]
  local from = seen == '' and '-' or '(' .. seen
  local pending = redis.pcall('XPENDING', KEYS[k + 1], group, from, '+', 1, consumer)
  if pending[1] then -- otherwise nothing is pending, or the group does not exist
    stream, prefix = KEYS[k + 1], ARGV[4 + q * 2]
    sets = { [SCHEDULED] = KEYS[k + 2], [RETRY] = KEYS[k + 3], [ARCHIVED] = KEYS[k + 4], [COMPLETED] = KEYS[k + 5] }
    rows, gone, n = {}, {}, 0
    take_own(pending[1][1])
    local last = #out
    out[last + 1], out[last + 2], out[last + 3] = q, rows, gone
  end
end
return out
