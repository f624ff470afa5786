-- Purpose  Archives a task that awaits a retry as cancelled, and releases its unique lock.
-- KEYS     1 stream (stream)  2 scheduled  3 retry  4 archived  5 completed (zsets)  6 caller (string)
-- ARGV     1 name of the call  2 task key prefix  3 id  4 required version
--          5 the unique lock of the copy that will replace the task  6, 7 its `normal` and `verbatim` ('' = none)
-- Returns  'archived' | 'changed' (it awaits no retry, or its version differs), and twice ''; or 'duplicate', and the
--          id and the state of another task that holds the copy's lock
--#include archiving
--#include clean_up
--#include once
--#include unique
--#include version
local earlier = earlier_reply()
if earlier then return earlier end
local retry, archived, prefix, id, seen = KEYS[3], KEYS[4], ARGV[2], ARGV[3], ARGV[4]
local copy_lock, normal, verbatim = ARGV[5], ARGV[6] ~= '' and ARGV[6], ARGV[7] ~= '' and ARGV[7]
local key = prefix .. id
local msg = message_of(key)
redis.call('ZCARD', archived) -- raises before the first write if the key is not a sorted set

if copy_lock ~= '' then
  local holder, state = equal_holder(copy_lock, id, prefix, normal, verbatim)
  if holder then return { 'duplicate', holder, state } end
end
if not msg or is_stale(key, id, seen) or redis.call('ZREM', retry, id) == 0 then return { 'changed', '', '' } end
local lock = lock_of(msg, prefix)
if lock then unlock(lock, id, prefix) end
redis.call('HSET', key, 'cancel', IN_WAIT)
archive(archived, key, id, 'cancelled', true) -- it must outlast its retention, because storing the copy may fail
return remember({ 'archived', '', '' })
