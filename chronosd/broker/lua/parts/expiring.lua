-- Part of other scripts. The set `expiring` lists the cancelled tasks that the janitor deletes when their retention
-- ends. A member is a task's score in `archived` and its id, so it names no later dead letter with that id.
--#include clean_up
--#include clock
--#include under_way
--#include workflow_record
local OUTPUT_KEPT = 60 -- seconds; KEPT_S in tasks/output.py

local function expiring_of(archived) return string.sub(archived, 1, -9) .. 'expiring' end

-- Lists a task that a cancellation has just archived with `score`, unless it has no retention, belongs to a workflow,
-- or has steps or a cursor at which a rerun could resume.
local function expire_cancelled(archived, key, id, score)
  local msg, cursor, clean_up = unpack(redis.call('HMGET', key, 'msg', 'cursor', CANCELLED_NOTE))
  local retention = tonumber(string.match(msg or '', '"retention":(%d+)') or 0)
  if retention == 0 or is_recorded(id) then return end
  for _, field in ipairs({ '"chain":', '"chain_id":', '"group_id":', '"group_results":' }) do
    if string.find(msg, field, 1, true) then return end -- a workflow without a record, as from chronos-go
  end
  if not has_cleaned_up(clean_up) and (cursor or has_step_field(key)) then return end
  local expiring, ends_at = expiring_of(archived), now + math.max(retention, has_output(key) and OUTPUT_KEPT or 0)
  if redis.pcall('ZADD', expiring, string.format('%.6f', ends_at), score .. ' ' .. id) == 1 then
    redis.call('EXPIRE', expiring, 31536000) -- the janitor skips a queue that has no tasks left
  end
end

-- Removes up to `limit` members whose retention has ended. Returns the ids of the tasks that are still archived by that
-- cancellation, and whether more members may be due.
local function take_expired(archived, limit)
  local expiring, ids = expiring_of(archived), {}
  local due = redis.pcall('ZRANGEBYSCORE', expiring, '-inf', string.format('%.6f', now), 'LIMIT', 0, limit)
  for _, member in ipairs(due) do
    local score, id = string.match(member, '^(%d+%.%d+) (.*)')
    if id and tonumber(redis.call('ZSCORE', archived, id)) == tonumber(score) then ids[#ids + 1] = id end
  end
  if #due > 0 then redis.call('ZREM', expiring, unpack(due)) end
  return ids, #due == limit
end
