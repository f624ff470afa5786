-- Purpose  Reads which steps and waits a task has, without their results. Changes nothing.
-- KEYS     1 the task's hash
-- ARGV     1 the field of the only note to read
-- Returns  a flat list of fields and values: that note, and each step. A result is cut to its last bytes, which mark
--          the type of step. Empty if the key is not a hash.
local key, note = KEYS[1], ARGV[1]
local MARK_BYTES = 2
local fields = {}

for _, name in ipairs(redis.pcall('HKEYS', key)) do
  if name == note or string.find(name, '^step:[^\31]') then
    local value = redis.call('HGET', key, name)
    local is_whole = string.sub(value, -2) == '}\n' -- a note or a wait: see tasks/steps.py
    fields[#fields + 1] = name
    fields[#fields + 1] = is_whole and value or string.sub(value, -MARK_BYTES)
  end
end
return fields
