-- Purpose  Lists a page of the ready tasks, which wait in the stream.
-- KEYS     1 stream (stream)  2 flow (hash)
-- ARGV     1 group  2 entry after which the page begins ('' = from the first)  3 page size
--          4 task key prefix  5 budget (message bytes that the reply may carry)  6 maximum bytes of one message
--          7 '1' = newest first
-- Returns  a row per task: entry, id ('' if the entry names no task; error then holds its fields), and the values
--          that facts.lua appends
--#include value_of
--#include facts
--#include undelivered
local stream, group, after, limit, prefix, budget = KEYS[1], ARGV[1], ARGV[2], ARGV[3], ARGV[4], tonumber(ARGV[5])
local rows, items = {}, nil

local function before(a, b)
  local a1, a2 = string.match(a, '^(%d+)-?(%d*)$')
  local b1, b2 = string.match(b, '^(%d+)-?(%d*)$')
  a1, b1 = tonumber(a1), tonumber(b1)
  if a1 ~= b1 then return a1 < b1 end
  return (tonumber(a2) or 0) < (tonumber(b2) or 0)
end

if redis.call('EXISTS', stream) == 0 then return rows end
local about = facts_of_group(stream, group)
local delivered = about and value_of(about, 'last-delivered-id') or '0-0'
if redis.call('EXISTS', KEYS[2]) == 1 then
  items = undelivered(stream, group, after, tonumber(limit), ARGV[7] == '1', math.huge)
elseif ARGV[7] == '1' then
  items = redis.call('XREVRANGE', stream, after == '' and '+' or '(' .. after, '(' .. delivered, 'COUNT', limit)
else
  if after == '' or before(after, delivered) then after = delivered end
  items = redis.call('XRANGE', stream, '(' .. after, '+', 'COUNT', limit)
end
for _, item in ipairs(items) do
  local fields = item[2]
  local id = value_of(fields, 'task_id') or ''
  local row = { item[1], id }
  if id ~= '' then
    budget = facts(row, prefix .. id, budget, tonumber(ARGV[6]))
  else
    no_facts(row, fields)
  end
  rows[#rows + 1] = row
end
return rows
