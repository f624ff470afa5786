-- Purpose  Reads the id of a queue's newest entry, and the clock of the server that stores the queue.
-- KEYS     1 stream (stream)
-- ARGV     none
-- Returns  {unix seconds, the newest entry ('0-0' = none)}
--#include clock
local newest = redis.pcall('XREVRANGE', KEYS[1], '+', '-', 'COUNT', 1)[1]
return { string.format('%.6f', now), newest and newest[1] or '0-0' }
