-- Purpose  Holds a queue: until the key expires, no fetch delivers a new task (see has_index).
-- KEYS     1 held (string, with a TTL)
-- ARGV     1 the duration in milliseconds
-- Returns  nothing
-- Note     A new hold never shortens an existing hold.
local held, duration_ms = KEYS[1], ARGV[1]
if redis.call('PTTL', held) >= tonumber(duration_ms) then return end
redis.call('DEL', held) -- a server at its memory limit accepts DEL as a script's first write, and any write after it
redis.call('SET', held, '1', 'PX', duration_ms)
