-- Purpose  Reads which steps and waits a task has, without their results. Changes nothing.
-- KEYS     1 the task's hash
-- ARGV     1 the one note to read
-- Returns  fields and values, flat: the state, the awaited events, that note, and each step. Of a long result it
--          returns only the end, which has the mark of its sort. Empty if the key is no hash.
local key, note = KEYS[1], ARGV[1]
local SHORT_BYTES = 32 -- more than the end of a sleep takes
local WANTED = { state = true, awaits = true, awaits_any = true, [note] = true }
local fields = {}

for _, name in ipairs(redis.pcall('HKEYS', key)) do
  if WANTED[name] or (string.sub(name, 1, 5) == 'step:' and string.byte(name, 6) ~= 31) then
    local value = redis.call('HGET', key, name)
    local is_whole = WANTED[name] or string.sub(value, -2) == '}\n' -- a wait: see tasks/steps.py
    fields[#fields + 1] = name
    fields[#fields + 1] = is_whole and value or string.sub(value, -SHORT_BYTES)
  end
end
return fields
