-- Part of other scripts. Handles the two events that together end a wait for a child: the child's success and the
-- parent's sleep, in either order. If the child stays within its parent's queue and ends with a single task, the later
-- event wakes the parent. In all other cases a daemon's check wakes it: see workflows/checks.py.
--#include clock
--#include wake
--#include workflow_record

-- Returns the parent's id if the parent and all tasks of the child `root` are in the queue of `key`.
-- See workflows/record.py.
local function local_parent(key, root)
  local is_read, parent = pcall(function()
    local record = cjson.decode(redis.call('HGET', beside(key, 'workflow:' .. root), 'shape'))
    local queue = string.match(key, '{([^}]*)}')
    for _, kind in ipairs(record.kinds) do
      if kind[2] ~= queue then return nil end
    end
    return record.parent[1] == queue and record.parent[2]
  end)
  return is_read and type(parent) == 'string' and parent
end

-- Notes the success of a child's task. For a last task or a member, it wakes the parent or requests a check. The result
-- of a last task is copied, because `max_completed` may delete the task before the parent reads it. Returns whether the
-- task had its retention only to keep that result.
local function note_success(key, id, msg, retention, is_last)
  if not is_in_child(id) then return false end
  local root, is_member = string.sub(id, 1, 36), string.find(id, ':m', 37, true)
  local parent = is_last and not is_member and local_parent(key, root)
  if parent then
    write_note(key, id, 'finished', string.sub(id, 37), 'ended', string.format('%.6f', now))
    -- A damaged parent must not fail its child.
    pcall(wake_for_success, beside(key, 'stream'), beside(key, 'retry'), beside(key, 't:'), parent, root)
  elseif is_last or is_member then
    check_child(key, id)
  end
  if not is_last then return false end
  local result = string.match(msg, ',"result":"([%w+/=]*)"') or ''
  if #result > 90000 then return false end -- too long to store twice; the parent reads it from the task
  note(key, id, 'result', result)
  local CHILD_RETENTION_S = 86401 -- see workflows/record.py
  return retention == CHILD_RETENTION_S
end

-- Whether the event for which the task under `key` is about to sleep is a child that is known to have succeeded.
-- For any other child, it schedules a check.
local function has_child_finished(key, event)
  if not is_in_child(event .. ':') then return false end
  local notes = redis.pcall('HMGET', beside(key, 'workflow:' .. event), 'finished', 'ended')
  if notes[1] then return true end
  if notes[2] or not local_parent(key, event) then
    check_at(key, event, 0)
  else -- the child still runs, unless chronos-go or an earlier version has ended it without a note
    redis.pcall('ZADD', beside(key, 'workflows'), 'LT', string.format('%.3f', now + 1), event)
    redis.pcall('EXPIRE', beside(key, 'workflows'), RECORD_TTL)
  end
  return false
end
