-- Part of other scripts. Appends to a row what is stored of a task, FACTS values:
-- msg, bytes of msg, crashes, enqueued_at, error, unknown_since, key, priority, expires_at, its note `!compensated`.
-- msg is false where there is none, where it is longer than `longest`, or where the budget is exhausted (its length
-- is returned all the same). Returns the budget that is left.
--#include clean_up
--#include has_failed
--#include states
local FACTS = 10

-- Whether a cancellation has archived the task. One that failed before its worker heard of the request has the mark
-- too, but its last attempt has another outcome. Version 0.1 stored no attempts.
local function was_cancelled(key)
  local state, attempts = unpack(redis.call('HMGET', key, 'state', 'attempts'))
  return state == ARCHIVED and not has_failed(attempts)
end

local function facts(row, key, budget, longest)
  local n, size, task, fits = #row, redis.pcall('HSTRLEN', key, 'msg'), {}, false
  if type(size) == 'number' then
    if size <= longest then budget = budget - size end
    fits = size <= longest and budget >= 0 -- what does not fit is not even read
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

-- The same for a stream entry that names no task. Its fields, if it still exists, take the place of the error.
local function no_facts(row, fields)
  local n = #row
  for f = 1, FACTS do row[n + f] = false end
  row[n + 2] = 0
  if fields then row[n + 5] = string.sub(table.concat(fields, ' '), 1, 1000) end
end
