-- Purpose  Atomically reads the stored data of tasks, and every location that lists each of them.
-- KEYS     1 stream (stream)  2 scheduled  3 retry  4 archived  5 completed (zsets)  6 flow (hash)
-- ARGV     1 group  2 task key prefix  3 budget (message bytes that the reply may carry)
--          4 entry after which the stream is searched for the tasks' entries ('' = no search)
--          then per task: id, n, and n stream entries that are known to name it
-- Returns  a row per task: type of its key, msg, bytes of msg, state, sid, unknown_since, four scores, entries.
--          msg is false if it is missing, or exceeds the budget.
--          entries is a flat list with four values for each entry that still names the task (sid is checked too):
--          entry, 'waiting' | 'pending' | 'deleted' (pending, but no longer in the stream) | 'acked' (delivered,
--          acknowledged, and still in the stream), consumer, milliseconds since its lease was renewed
-- Note     In an indexed queue every entry that is not pending is waiting, so none is 'acked'.
--#include value_of
local stream, group, prefix, budget = KEYS[1], ARGV[1], ARGV[2], tonumber(ARGV[3])
local after, later = ARGV[4], {}

local function split(entry)
  local ms, seq = string.match(entry, '^(%d+)%-(%d+)$')
  return tonumber(ms), tonumber(seq)
end

local about, is_indexed = facts_of_group(stream, group), redis.call('EXISTS', KEYS[6]) == 1
local delivered_ms, delivered_seq = split(about and value_of(about, 'last-delivered-id') or '0-0')

local function check_entry(task_entries, id, entry, is_sid)
  local ms, seq = split(entry)
  if not ms then return end
  local n, found, owner = #task_entries, redis.pcall('XRANGE', stream, entry, entry), nil
  if about then owner = redis.call('XPENDING', stream, group, entry, entry, 1)[1] end
  local named = nil
  if not found.err and found[1] then
    named = value_of(found[1][2], 'task_id')
    if named ~= id then return end
  elseif not (owner and is_sid) then
    return
  end
  local kind = 'acked'
  if owner then
    kind = named and 'pending' or 'deleted'
  elseif is_indexed or not about or ms > delivered_ms or (ms == delivered_ms and seq > delivered_seq) then
    kind = 'waiting'
  end
  task_entries[n + 1], task_entries[n + 2] = entry, kind
  task_entries[n + 3], task_entries[n + 4] = owner and owner[2] or '', owner and owner[3] or 0
end

if after ~= '' then
  for _, item in ipairs(redis.call('XRANGE', stream, '(' .. after, '+')) do
    local id = value_of(item[2], 'task_id')
    if id then
      later[id] = later[id] or {}
      table.insert(later[id], item[1])
    end
  end
end

local rows, i = {}, 5
while i <= #ARGV do
  local id, n = ARGV[i], tonumber(ARGV[i + 1])
  local key, row, task_entries, seen = prefix .. id, {}, {}, {}
  row[1] = redis.call('TYPE', key)['ok']
  local task = redis.pcall('HMGET', key, 'state', 'sid', 'unknown_since')
  local size = redis.pcall('HSTRLEN', key, 'msg')
  if task.err then task, size = { false, false, false }, 0 end
  budget = budget - size
  row[2], row[3] = size > 0 and budget >= 0 and redis.call('HGET', key, 'msg'), size
  row[4], row[5], row[6] = task[1], task[2], task[3]
  for k = 2, 5 do
    local score = redis.pcall('ZSCORE', KEYS[k], id)
    row[5 + k] = type(score) == 'string' and score
  end
  local entries = later[id] or {}
  for e = i + 2, i + 1 + n do entries[#entries + 1] = ARGV[e] end
  if task[2] then entries[#entries + 1] = task[2] end
  for _, entry in ipairs(entries) do
    if not seen[entry] then check_entry(task_entries, id, entry, entry == task[2]) end
    seen[entry] = true
  end
  row[11] = task_entries
  rows[#rows + 1] = row
  i = i + 2 + n
end
return rows
