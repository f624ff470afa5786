-- Purpose  Marks the run of one task as cancelled, so that its worker stops the task and the task does not run again.
-- KEYS     1 stream (stream)  2 scheduled  3 retry  4 archived  5 completed (zsets)  6 the task's hash
--          7 cancelled (zset: "entry force id", score = marked at, unix seconds)  8 caller (string)
-- ARGV     1 name of the call  2 group  3 id  4 force: '1' if the worker may be killed to stop the task, else '0'
--          5 required version ('' = any)
-- Returns  'marked' | 'waiting' (it is not running) | 'foreign' (it is running, but not on a chronosd worker)
--          | 'ended' | 'absent' | 'changed' (its version differs)
-- Note     A mark names its run, so a later run of the same id is not cancelled.
--          A task that is already cleaning up continues, unless this call is forced.
--#include clean_up
--#include once
--#include states
--#include version
local earlier = earlier_reply()
if earlier then return earlier end
local stream, key, marks, group, id, force = KEYS[1], KEYS[6], KEYS[7], ARGV[2], ARGV[3], ARGV[4]
local task = redis.pcall('HMGET', key, 'state', 'sid')
if task.err or redis.call('HEXISTS', key, 'msg') == 0 then return 'absent' end
local state, sid = task[1], task[2]

if has_ended(state) then return 'ended' end
if is_stale(key, id, ARGV[5]) then return 'changed' end
if is_cleaning_up(key) then
  if force ~= '1' then return 'marked' end
  redis.call('HDEL', key, ASLEEP_NOTE)
end
if state ~= ACTIVE then return 'waiting' end
local owner = sid and sid ~= '' and redis.pcall('XPENDING', stream, group, sid, sid, 1)
if not owner or owner.err or not owner[1] then return 'foreign' end
local now = redis.call('TIME')[1]
redis.call('ZREM', marks, sid .. ' ' .. (force == '1' and '0' or '1') .. ' ' .. id)
redis.call('ZADD', marks, now, sid .. ' ' .. force .. ' ' .. id)
redis.call('EXPIRE', marks, 604800)
redis.call('HSET', key, 'cancel', sid)
return remember('marked')
