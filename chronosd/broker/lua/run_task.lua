-- Purpose  Makes scheduled, retried, archived and completed tasks ready at once.
-- KEYS     1 stream (stream)  2 scheduled  3 retry  4 archived  5 completed (zsets)  6 caller (string)
-- ARGV     1 name of the call  2 task key prefix  3 '1' = without the steps and signals of earlier attempts
--          then per task: id, SHA-1 of the message that msg was made of ('' = it was too long to be read),
--          msg ('' = it stays as it is)
-- Returns  per task three: 'moved' | 'pending' | 'active' (where it is already) | 'absent' | 'changed' (it has
--          another message by now) | 'cleaned' (a dead letter that has cleaned up can only run from its start)
--          | 'duplicate' (another task has its unique lock); and then, for the last, that task's id and state
-- Note     An archived or completed task starts afresh, without its crashes and its expiry. It takes its lock again,
--          for the TTL with which it was enqueued, or an hour if the hash has none. One that waits only runs earlier.
--          A dead letter keeps its steps, so that what was done is not done again. A completed task is to be repeated.
--          A dead letter whose clean-up has failed continues that clean-up.
--#include clean_up
--#include once
--#include states
--#include unique
--#include forget_steps
--#include orphans
--#include skip_timer
--#include workflow_record
local earlier = earlier_reply()
if earlier then return earlier end
local stream, prefix, from_start = KEYS[1], ARGV[2], ARGV[3] == '1'
local out, n = {}, 0
redis.call('XLEN', stream) -- raises, before anything is written, if that is no stream

local function forget_signals(key)
  for _, field in ipairs(redis.call('HKEYS', key)) do
    if field == 'signals' or string.sub(field, 1, 7) == 'signal:' then
      redis.call('HDEL', key, field, 'arrived:' .. field)
    end
  end
end

local function move(id, sha, msg)
  local key = prefix .. id
  local old = message_of(key)
  if not old then return 'absent' end
  local task = redis.call('HMGET', key, 'state', 'unique_ttl', 'key', 'priority', 'signals', 'cancel', CANCELLED_NOTE)
  local state, ttl, task_key, priority, signals, cancel, clean_up = unpack(task)
  if state == PENDING then return 'pending' end
  if state == ACTIVE then return 'active' end
  if sha ~= '' and redis.sha1hex(old) ~= sha then return 'changed' end
  local cleans_up = state == ARCHIVED and not from_start and has_failed_clean_up(key, cancel, clean_up)
  local is_resumed = state == ARCHIVED and not from_start and not cleans_up
  if is_resumed and has_cleaned_up(clean_up) then return 'cleaned' end
  local lock, ended = lock_of(old, prefix), has_ended(state)
  if lock and ended then
    local normal = normal_of(id, prefix)
    local holder, is = equal_holder(lock, id, prefix, normal)
    if holder then return 'duplicate', holder, is end
    if redis.pcall('GET', lock) ~= id then redis.call('DEL', lock) end -- of one that has ended
    if normal then redis.call('DEL', normal .. ALIAS) end
  end
  local scores = {}
  for k = 2, 5 do
    scores[k] = redis.pcall('ZSCORE', KEYS[k], id)
    redis.pcall('ZREM', KEYS[k], id)
  end
  local added = redis.pcall('XADD', stream, '*', 'task_id', id)
  if type(added) == 'table' then -- an entry has the highest possible id
    for k = 2, 5 do
      if type(scores[k]) == 'string' then redis.call('ZADD', KEYS[k], scores[k], id) end
    end
    return added
  end
  if from_start then orphan_children(key) end
  if from_start and clean_up then redis.call('HDEL', key, 'cancel') end
  if is_resumed and (cancel or clean_up) then undo_cancellation(key) end
  if state == RETRY then skip_timer(key) end
  if ended and is_in_child(id) then note_time(key, id, 'rerun') end
  redis.call('HSET', key, 'state', PENDING, 'entry', added)
  if state ~= SCHEDULED then redis.call('HSET', key, 'sid', '') end -- says that a worker has had it
  if msg ~= '' then redis.call('HSET', key, 'msg', msg) end
  if ended then
    redis.call(
      'HDEL', key, 'run', 'crashes', 'evidence', 'blocked', 'returned', 'error', 'unknown_since', 'free_starts',
      'cancel', 'expires_at', 'slot', 'success', 'started_by', COMPENSATED_NOTE
    )
  end
  if cleans_up then redis.call('HSET', key, 'cancel', added) end -- as in ready.lua
  -- the queue's index is deleted while no task waits
  if task_key or priority then redis.call('HSETNX', string.sub(prefix, 1, -3) .. 'flow', 'turn', 0) end
  if from_start or state == COMPLETED then
    forget_steps(key)
    if signals and state ~= SCHEDULED then forget_signals(key) end
  end
  if lock then hold(lock, id, lock_ms(ttl, 3600000), prefix) end
  return 'moved'
end

for i = 4, #ARGV, 3 do
  local word, holder, state = move(ARGV[i], ARGV[i + 1], ARGV[i + 2])
  if type(word) == 'table' then return word end
  out[n + 1], out[n + 2], out[n + 3] = word, holder or '', state or ''
  n = n + 3
end
return remember(out)
