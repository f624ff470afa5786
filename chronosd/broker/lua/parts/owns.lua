-- Part of other scripts. Returns three values for the run whose `entry` was just acknowledged: whether it may write the
-- task's hash, whether an operator has deleted the task, and whether a fetched task has steps.
-- `fetched` means that the run began with fetch, which wrote its entry to sid. Such a run may write only while sid is
-- its entry and the state is active. Both are needed because chronos-go overwrites an id in use (state pending or
-- scheduled) without changing sid, and may since have run, retried or kept the new task.
-- Other entries were never fetched, or were fetched by chronos-go, which writes no sid. For these, the sid of an
-- earlier chronosd run counts only while that entry is still pending.
--#include states
local function owns(stream, group, key, entry, fetched)
  local task = redis.pcall('HMGET', key, 'msg', 'state', 'sid', 'steps')
  if task.err or not task[1] then return false, true end
  local state, sid = task[2], task[3]
  if sid == entry then return state == ACTIVE, false, task[4] end
  if fetched then return false, false end
  if state == PENDING or not state then return true, false end
  if state ~= ACTIVE then return false, false end
  if not sid or sid == '' then return true, false end
  local other = redis.pcall('XPENDING', stream, group, sid, sid, 1)
  return other.err ~= nil or #other == 0, false
end
