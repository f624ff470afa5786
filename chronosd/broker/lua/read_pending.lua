-- Purpose  Reads a consumer's pending entries, with the task fields that a settlement needs.
-- KEYS     1 stream (stream)
-- ARGV     1 group  2 consumer  3 first entry to read ('-' = the oldest)  4 the maximum number to read
--          5 budget (message bytes that one reply may carry)  6 task key prefix
-- Returns  a flat list with eleven values per entry: entry, id, msg, state, sid, run, crashes, free_starts, returned,
--          cancel, traceparent.
--          id is false if the entry is gone, and '' if it names no task (msg then holds the entry's fields as text).
--          msg is false if it is missing. If it exceeds the budget, msg is its length, and it must be read separately.
--#include rows
local stream, group, consumer, first = KEYS[1], ARGV[1], ARGV[2], ARGV[3]
local entries = {}

-- If a key of another type has replaced the stream, nothing is pending.
local kind = redis.call('TYPE', stream)['ok']
if kind ~= 'stream' and kind ~= 'none' then return {} end
for _, item in ipairs(redis.call('XPENDING', stream, group, first, '+', ARGV[4], consumer)) do
  entries[#entries + 1] = item[1]
end
return rows(stream, ARGV[6], entries, tonumber(ARGV[5]))
