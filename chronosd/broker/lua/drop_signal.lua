-- Purpose  Deletes a value that its task has rejected, so that another value is accepted. A repeat changes nothing.
-- KEYS     1 the task's hash
-- ARGV     1 the value's field  2 the rejected JSON
-- Returns  nothing
local key, field, rejected = KEYS[1], ARGV[1], ARGV[2]
local value, bytes = unpack(redis.call('HMGET', key, field, 'signals'))
if value ~= rejected then return end
-- first: after it, a server at its memory limit accepts HSET
redis.call('HDEL', key, field, 'arrived:' .. field, field .. '\31wait')
redis.call('HSET', key, 'signals', math.max((tonumber(bytes or '') or 0) - #field - #value, 0))
