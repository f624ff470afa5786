-- Purpose  Reads a signal for the task that waits for it. After the timeout it stores null in place of a missing
--          signal, so that no later sender is told that a signal was accepted that the task will never see.
-- KEYS     1 the task's hash
-- ARGV     1 the signal's field  2 '1' if the wait has timed out
-- Returns  the JSON of the signal, 'null' after the timeout, or nil
local key, field, is_last = KEYS[1], ARGV[1], ARGV[2] == '1'
local state, value, bytes = unpack(redis.call('HMGET', key, 'state', field, 'signals'))
if value or not is_last then return value end
if state then
  redis.call('HDEL', key, field) -- a server at its memory limit rejects HSET as a script's first write
  redis.call('HSET', key, field, 'null', 'signals', bytes or 0)
end
return 'null'
