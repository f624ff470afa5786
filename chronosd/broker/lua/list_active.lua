-- Purpose  Lists a page of the tasks that are delivered and not acknowledged, oldest entry first.
-- KEYS     1 stream (stream)
-- ARGV     1 group  2 entry after which the page begins ('' = from the oldest)  3 page size
--          4 task key prefix  5 budget (message bytes that the reply may carry)  6 maximum bytes of one message
-- Returns  a row per task: entry, consumer, milliseconds since its lease was renewed, deliveries,
--          id (false if the entry is gone; '' if it names no task, and error then holds the entry's fields),
--          the values that facts.lua appends, started_at (false if the run has only just started), progress,
--          1 if this run was cancelled
--#include value_of
--#include facts
local stream, group, after, limit, prefix, budget = KEYS[1], ARGV[1], ARGV[2], ARGV[3], ARGV[4], tonumber(ARGV[5])
local rows = {}
local pending = redis.pcall('XPENDING', stream, group, after == '' and '-' or '(' .. after, '+', limit)

if pending.err then
  if string.find(pending.err, 'NOGROUP', 1, true) then return rows end
  return pending
end
for _, item in ipairs(pending) do
  local row, run = { item[1], item[2], item[3], item[4] }, {}
  local found = redis.call('XRANGE', stream, item[1], item[1])[1]
  local id = found and (value_of(found[2], 'task_id') or '') or false
  row[5] = id
  if id and id ~= '' then
    budget = facts(row, prefix .. id, budget, tonumber(ARGV[6]))
    run = redis.pcall('HMGET', prefix .. id, 'run', 'started_at', 'progress', 'cancel')
  else
    no_facts(row, found and found[2])
  end
  row[6 + FACTS], row[7 + FACTS] = run[1] == item[1] and run[2], run[3] or false
  row[8 + FACTS] = run[4] == item[1]
  rows[#rows + 1] = row
end
return rows
