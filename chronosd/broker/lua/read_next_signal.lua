-- Purpose  Reads the next value of a signal. See tasks/signal_fields.py.
-- KEYS     1 the task's hash
-- ARGV     1 the field of the signal's first value  2 the position from which to scan
-- Returns  {position, JSON, unix seconds of its arrival or nil, the wait that it is meant for or nil}, or {the position
--          of the value that arrives next}
local key, first, from = KEYS[1], ARGV[1], tonumber(ARGV[2])
local has_first, count = unpack(redis.call('HMGET', key, first, first .. '\31count'))
local last = tonumber(count or '') or (has_first and 1 or 0)
for position = from, last do
  local field = position == 1 and first or first .. '\31' .. position
  local value, arrived_at, wait = unpack(redis.call('HMGET', key, field, 'arrived:' .. field, field .. '\31wait'))
  if value and value ~= 'null' then return { position, value, arrived_at, wait } end
end
return { last + 1 }
