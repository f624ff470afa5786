-- Part of other scripts. Tells readers and waiters that a cancellation has just deleted the task with this id and
-- message. `prefix` is the task key prefix. A new task with the id removes the mark: see store.lua.
--#include kind_in
--#include workflow_record
local function note_cancellation(prefix, id, msg)
  redis.pcall('SET', string.sub(prefix, 1, -3) .. 'cancelled:' .. id, kind_in(msg), 'EX', 60)
  if is_recorded(id) and string.find(msg, '"no_archive":true', 1, true) then note(prefix, id, 'cancelled') end
end
