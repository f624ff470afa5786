-- Part of other scripts. Stores the task of one occurrence of a schedule.
--#include store_with_options

-- The task is described from ARGV[i] on. `previous` returns the last occurrence that was enqueued; the id of its task
-- begins with `id_prefix`. Returns 'fired' | 'taken' (the task exists already) | 'skipped' and the unfinished task.
local function store_occurrence(i, prefix, index, id_prefix, previous)
  local id, lock = ARGV[i], ARGV[i + 5]
  if call('HEXISTS', prefix .. id, 'msg') == 1 then return 'taken' end
  if lock ~= '' then
    local before = previous() -- a lock expires while its task is pending
    local state = type(before) == 'string' and redis.pcall('HGET', prefix .. id_prefix .. before, 'state')
    if type(state) == 'string' and not has_ended(state) then return 'skipped', id_prefix .. before end
  end
  local word, holder = store_with_options(i, prefix, index)
  if word == 'duplicate' then return 'skipped', holder end
  return 'fired'
end
