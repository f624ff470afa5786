-- Part of other scripts. Writes the hash `P:{Q}:workflow:<id>` of a workflow, and requests checks: see workflows/.
-- Beside the record, its fields are notes, named by one of these words and the task's id without the UUID:
--   deleted     it was deleted before it succeeded, or was not enqueued because its workflow was cancelled
--   discarded   it failed with `discard`; the value is its error
--   result      it is a last task of a child of `task.run`; the value is its result in base64
--   arrived     it has reached its node of a cluster
-- Two more fields hold times, in unix seconds:
--   orphaned    its parent has ended or restarted while waiting for it; deleted once a daemon has cancelled it
--   rerun       an operator last reran one of its tasks
-- A note goes into the queue of the given `key`, so never to another node. A damaged hash or set stops no task.
--#include clock
--#include write_note

-- Whether the id of a task begins with a UUID of version 8 that has one of these variants: see workflows/record.py.
local function is_recorded(id, variants)
  return string.byte(id, 15) == 56 and string.byte(id, 37) == 58
    and string.find(id, '^%x+%-%x+%-8%x+%-[' .. (variants or '89ab') .. ']%x+%-%x+:') ~= nil
end

local function is_in_child(id) return is_recorded(id, '9b') end

-- Has a daemon check at once whether the child that this task belongs to has ended.
local function check_child(key, id)
  if is_in_child(id) then check_at(key, id, 0) end
end

-- The same for an event that a parent waits for, if it is the id of a child.
local function check_awaited(key, event) check_child(key, event .. ':') end

local function note(key, id, name, value) write_note(key, id, name .. ' ' .. string.sub(id, 37), value or '') end

-- `error` is given for a task that was discarded.
local function note_loss(key, id, error)
  if not is_recorded(id) then return end
  note(key, id, error and 'discarded' or 'deleted', error)
  check_child(key, id)
end

local function note_arrival(key, id)
  if is_recorded(id, 'ab') then note(key, id, 'arrived') end
end

-- For a success. A child's result is copied, because `max_completed` may delete the task before the parent reads it.
-- Returns whether the task had its retention only for that result.
local function note_success(key, id, msg, retention, is_last)
  if not is_in_child(id) then return false end
  if is_last or string.find(id, ':m', 37, true) then check_child(key, id) end
  if not is_last then return false end
  local result = string.match(msg, ',"result":"([%w+/=]*)"') or ''
  if #result > 90000 then return false end -- more than a step can store
  note(key, id, 'result', result)
  return retention == 86401 -- CHILD_RETENTION_S
end
