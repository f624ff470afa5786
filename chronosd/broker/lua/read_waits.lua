-- Purpose  Reads what a sleeping task waits for. Changes nothing.
-- KEYS     1 the task's hash  2 retry (zset, score = due in unix seconds)
-- ARGV     1 the task's id  2 the field of its journal  3 seconds by which its current sleep may end before it is due
-- Returns  a flat list of fields and values: wakes_at (its score), the state, the awaited events, the journal, each
--          wait, and the sleeps that have not ended by then. Empty if the task is not in `retry`, or is not a hash.
-- Note     A task may have thousands of steps. They are searched only if its journal does not name its current waits.
local key, note, wakes_at = KEYS[1], ARGV[2], redis.call('ZSCORE', KEYS[2], ARGV[1])
if not wakes_at or redis.call('TYPE', key).ok ~= 'hash' then return {} end
local earliest = tonumber(wakes_at) - tonumber(ARGV[3])

local function is_open(value) -- see Wait and sleep_until in tasks/steps.py
  return value and (string.sub(value, -2) == '}\n' or (#value <= 16 and (tonumber(value) or 0) >= earliest))
end

local function named_waits()
  local names = cjson.decode(redis.call('HGET', key, note)).waits
  for i, name in ipairs(names) do names[i] = 'step:' .. name end
  return is_open(redis.call('HGET', key, names[1])) and names -- else an earlier version has continued the task
end

local fields = { 'wakes_at', wakes_at }
local function add(name, value)
  fields[#fields + 1] = name
  fields[#fields + 1] = value
end

for _, name in ipairs({ 'state', 'awaits', 'awaits_any', note }) do
  local value = redis.call('HGET', key, name)
  if value then add(name, value) end
end
local is_read, names = pcall(named_waits)
for _, name in ipairs(is_read and names or redis.call('HKEYS', key)) do
  local value = string.find(name, '^step:[^\31]') and redis.call('HGET', key, name)
  if is_open(value) then add(name, value) end
end
return fields
