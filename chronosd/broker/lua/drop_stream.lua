-- Purpose  Deletes a queue's stream, with its consumer group, unless it has an entry.
-- KEYS     1 stream
-- Returns  1 if the stream was deleted, else 0
if redis.call('XLEN', KEYS[1]) > 0 then return 0 end
return redis.call('DEL', KEYS[1])
