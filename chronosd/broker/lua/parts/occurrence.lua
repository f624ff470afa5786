-- Part of other scripts. Stores the task of one occurrence of a schedule.
--#include store_with_options

-- The task's arguments begin at ARGV[i]. `previous` returns the last enqueued occurrence, whose task's id begins with
-- `id_prefix`. Returns 'fired' | 'taken' (the task already exists) | 'skipped' and the id of the unfinished task.
local function store_occurrence(i, prefix, index, id_prefix, previous)
  local id, lock = ARGV[i], ARGV[i + 5]
  if call('HEXISTS', prefix .. id, 'msg') == 1 then return 'taken' end
  if lock ~= '' then
    local before = previous() -- the previous task's lock may have expired while that task was pending
    local state = type(before) == 'string' and redis.pcall('HGET', prefix .. id_prefix .. before, 'state')
    if type(state) == 'string' and not has_ended(state) then return 'skipped', id_prefix .. before end
  end
  local word, holder = store_with_options(i, prefix, index)
  if word == 'duplicate' then return 'skipped', holder end
  return 'fired'
end
