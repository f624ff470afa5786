-- Purpose  Reads the message and the state of one task. Of a message above a given size, it reads only the length.
-- KEYS     1 the task's hash
-- ARGV     1 maximum bytes of the message
-- Returns  {msg (its length if it is longer, false if there is none), state}
local key, longest = KEYS[1], tonumber(ARGV[1])
local length = redis.call('HSTRLEN', key, 'msg')
if length > longest then return { length, redis.call('HGET', key, 'state') } end
return redis.call('HMGET', key, 'msg', 'state')
