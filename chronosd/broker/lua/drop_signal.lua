-- Purpose  Deletes a signal's value that the task has rejected, so that another value is accepted. Idempotent.
-- KEYS     1 the task's hash
-- ARGV     1 the value's field  2 the rejected JSON
-- Returns  nothing
local key, field, rejected = KEYS[1], ARGV[1], ARGV[2]
local value, bytes = unpack(redis.call('HMGET', key, field, 'signals'))
if value ~= rejected then return end
-- HDEL comes first, so that a server at its memory limit accepts HSET.
redis.call('HDEL', key, field, 'arrived:' .. field, field .. '\31wait')
redis.call('HSET', key, 'signals', math.max((tonumber(bytes or '') or 0) - #field - #value, 0))
