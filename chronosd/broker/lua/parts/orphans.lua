-- Part of other scripts. Marks the children in a task's open waits, so that a daemon cancels them. Call it before
-- the task is completed, cancelled, deleted or restarted. A child may be on another node, so the mark is in the
-- parent's queue, whose daemons check that child.
--#include clean_up
--#include states
--#include write_note

-- Returns the ids of the children that a task waits for.
local function open_children(key)
  local fields, children = redis.call('HGETALL', key), {}
  for f = 1, #fields, 2 do
    local wait = fields[f + 1] -- see Wait and error_field in tasks/steps.py
    local child = string.find(fields[f], '^step:[^\31]') and string.match(wait, '^{"child":"([%x-]+)"')
    if child and string.sub(wait, -1) == '\n' and not string.find(wait, '"failed_id":', 1, true) then
      children[#children + 1] = child
    end
  end
  return children
end

local function orphan_children(key)
  local task = redis.pcall('HMGET', key, 'steps', 'state', 'cancel', CANCELLED_NOTE)
  -- An earlier end of this task has marked the children, and an operator may have rerun their tasks since.
  if not task[1] or task[2] == COMPLETED or (task[2] == ARCHIVED and task[3]) then return end
  -- The children were marked when the clean-up began, and any later children belong to the clean-up.
  if task[4] then return end
  for _, child in ipairs(open_children(key)) do
    note_time(key, child, 'orphaned')
    check_at(key, child, 0)
  end
end

-- Lets a cancelled task resume, and notes that its open children were cancelled with it.
-- See Children in client/waits/children.py.
local function undo_cancellation(key)
  redis.call('HDEL', key, CANCELLED_NOTE)
  for _, child in ipairs(open_children(key)) do redis.call('HSET', key, 'step:\31!orphan ' .. child, EMPTY_NOTE) end
end
