-- Purpose  Acknowledges and deletes tasks that leave nothing behind: successes without retention, and discarded tasks.
-- KEYS     1 stream (stream)
-- ARGV     1 group  2 task key prefix  3 '1' if fetch delivered the tasks (see owns.lua), else ''
--          then per task: entry, id, unique lock key ('' = none)
-- Returns  the lost entries, which were no longer pending; their tasks are unchanged
-- Note     The hash is deleted only if this run owns it, because chronos-go overwrites an id that is in use.
--          Entries that their task's hash confirms, which is nearly all, are acknowledged in one command. It returns
--          only how many were pending. If some were not, the lost entries are those missing from the stream, because
--          every script that acknowledges an entry also deletes it. This test needs the confirmation by the hash,
--          because a server that has lost the delivery still has the entry, waiting for another run.
--#include acknowledge
--#include orphans
--#include owns
--#include states
--#include unlock
local stream, group, prefix, fetched = KEYS[1], ARGV[1], ARGV[2], ARGV[3] == '1'
local argv, own, keys, locked = ARGV, {}, {}, {} -- locals, because a global is looked up on each use
local n, lost, with_steps = 0, {}, {}

for i = 4, #argv, 3 do
  local entry, id, lock = argv[i], argv[i + 1], argv[i + 2]
  local key = prefix .. id
  local task = fetched and redis.pcall('HMGET', key, 'sid', 'state', 'steps') -- not msg, which may be long
  if task and task[1] == entry and task[2] == ACTIVE then
    n = n + 1
    own[n], keys[n] = entry, key
    if lock ~= '' then locked[n] = i end
    if task[3] then with_steps[n] = true end
  elseif not acknowledge(stream, group, entry) then
    lost[#lost + 1] = entry
  else
    local mine, gone = owns(stream, group, key, entry, fetched)
    if lock ~= '' and (mine or gone) then unlock(lock, id, prefix) end
    if mine then
      orphan_children(key)
      redis.call('DEL', key)
    end
  end
end

local acked = 0
for i = 1, n, 1000 do
  acked = acked + redis.call('XACK', stream, group, unpack(own, i, math.min(i + 999, n)))
end
local ended = keys
if acked < n or next(locked) or next(with_steps) then
  ended = {}
  for i = 1, n do
    if acked < n and #redis.call('XRANGE', stream, own[i], own[i]) == 0 then
      lost[#lost + 1] = own[i]
    else
      ended[#ended + 1] = keys[i]
      if with_steps[i] then orphan_children(keys[i]) end
      if locked[i] then unlock(argv[locked[i] + 2], argv[locked[i] + 1], prefix) end
    end
  end
end
for i = 1, n, 1000 do redis.call('XDEL', stream, unpack(own, i, math.min(i + 999, n))) end
for i = 1, #ended, 1000 do redis.call('DEL', unpack(ended, i, math.min(i + 999, #ended))) end
return lost
