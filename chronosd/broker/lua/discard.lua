-- Purpose  Deletes unsuccessful tasks that have `discard`, and notes their errors in their workflows' records.
-- KEYS     1 stream (stream)
-- ARGV     1 group  2 task key prefix  3 '1' if fetch delivered the tasks (see owns.lua), else ''
--          then per task: entry, id, unique lock key ('' = none), error, and its follow-ups (see follow.lua)
-- Returns  the lost entries, which were no longer pending; their tasks are unchanged
--#include acknowledge
--#include cancelled_task
--#include follow
--#include orphans
--#include owns
--#include unlock
--#include workflow_record
local stream, group, prefix, fetched = KEYS[1], ARGV[1], ARGV[2], ARGV[3] == '1'
local lost = {}

local i = 4
while i <= #ARGV do
  local entry, id, lock, error = unpack(ARGV, i, i + 3)
  local mine, gone = false, false
  if acknowledge(stream, group, entry) then
    mine, gone = owns(stream, group, prefix .. id, entry, fetched)
    if lock ~= '' and (mine or gone) then unlock(lock, id, prefix) end
    if mine then
      carry(ARGV[i + 4] ~= '0' and prefix .. id)
      orphan_children(prefix .. id)
      local is_cancelled = error == 'cancelled' and redis.call('HEXISTS', prefix .. id, 'cancel') == 1
      local msg = is_cancelled and redis.call('HGET', prefix .. id, 'msg')
      redis.call('DEL', prefix .. id)
      note_loss(stream, id, error)
      if msg then note_cancellation(prefix, id, msg) end
    end
  else
    lost[#lost + 1] = entry
  end
  i = follow(i + 4, mine)
end
return lost
