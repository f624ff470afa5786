-- Part of other scripts. Appends FACTS values of a task to a row of a listing:
-- msg, bytes of msg, crashes, enqueued_at, error, unknown_since, key, priority, expires_at, its note `!compensated`.
-- msg is false if it is missing, is longer than `longest`, or exceeds the budget; its length is returned in any case.
-- Returns the remaining budget.
--#include clean_up
--#include has_failed
--#include states
local FACTS = 10

-- Whether a cancellation has archived the task. A task that failed before its worker learned of the cancellation has
-- the mark too, but its last attempt has another outcome. Version 0.1 stored no attempts.
local function was_cancelled(key)
  local state, attempts = unpack(redis.call('HMGET', key, 'state', 'attempts'))
  return state == ARCHIVED and not has_failed(attempts)
end

local function facts(row, key, budget, longest)
  local n, size, task, fits = #row, redis.pcall('HSTRLEN', key, 'msg'), {}, false
  if type(size) == 'number' then
    if size <= longest then budget = budget - size end
    fits = size <= longest and budget >= 0 -- a message that does not fit is not read
    task = redis.call(
      'HMGET', key, fits and 'msg' or 'state', 'crashes', 'enqueued_at', 'error', 'unknown_since', 'key', 'priority',
      'expires_at', COMPENSATED_NOTE, 'cancel'
    )
    if task[10] and not task[4] and was_cancelled(key) then task[4] = 'cancelled' end
  else
    size = 0
  end
  row[n + 1], row[n + 2] = fits and task[1], size
  for f = 3, FACTS do row[n + f] = task[f - 1] or false end
  return budget
end

-- Appends FACTS empty values for a stream entry that names no task. The entry's fields, if any, replace the error.
local function no_facts(row, fields)
  local n = #row
  for f = 1, FACTS do row[n + f] = false end
  row[n + 2] = 0
  if fields then row[n + 5] = string.sub(table.concat(fields, ' '), 1, 1000) end
end
