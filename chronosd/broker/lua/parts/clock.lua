-- Part of other scripts. Reads the server's clock once.
-- `now` is in unix seconds, and `now_ms` is a string in unix milliseconds.
local time = redis.call('TIME')
local now = time[1] + time[2] / 1000000
local now_ms = string.format('%d', time[1] * 1000 + math.floor(time[2] / 1000))
