-- Purpose  Lists a page of the tasks of one sorted set, lowest score first.
-- KEYS     1 scheduled, retry, archived or completed (zset)
-- ARGV     1 offset  2 page size  3 task key prefix
--          4 budget (message bytes that the reply may carry)  5 maximum bytes of one message
--          6 the lowest score to list, from which the offset counts ('' = none)
-- Returns  a row per task: id, score, and the values that facts.lua appends
--#include facts
local set, offset, limit, prefix, budget = KEYS[1], tonumber(ARGV[1]), tonumber(ARGV[2]), ARGV[3], tonumber(ARGV[4])
if ARGV[6] ~= '' then offset = offset + redis.call('ZCOUNT', set, '-inf', '(' .. ARGV[6]) end
local members = redis.call('ZRANGE', set, offset, offset + limit - 1, 'WITHSCORES')
local rows = {}

for i = 1, #members, 2 do
  local row = { members[i], members[i + 1] }
  budget = facts(row, prefix .. members[i], budget, tonumber(ARGV[5]))
  rows[#rows + 1] = row
end
return rows
