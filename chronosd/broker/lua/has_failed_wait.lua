-- Purpose  Reads whether a task holds the failure of a child, without sending the results of its steps.
-- KEYS     1 the task's hash
-- Returns  1 if one of its waits has a `failed_id`, else 0
local fields = redis.call('HGETALL', KEYS[1])
for f = 1, #fields, 2 do
  local wait = fields[f + 1] -- see Wait and error_field in tasks/steps.py
  local is_child = string.find(fields[f], '^step:[^\31]') and string.find(wait, '^{"child":"')
  if is_child and string.sub(wait, -1) == '\n' and string.find(wait, '"failed_id":', 1, true) then return 1 end
end
return 0
