-- Purpose  Reads whether a task has reacted to the failure of a child or step, without returning its steps' results.
-- KEYS     1 the task's hash
-- Returns  1 if one of its waits has a `failed_id`, or an attempt has failed with a step's error that it had acted
--          on; else 0
local fields = redis.call('HGETALL', KEYS[1])
for f = 1, #fields, 2 do
  local value = fields[f + 1] -- see Wait and error_field in tasks/steps.py
  local is_child = string.find(fields[f], '^step:[^\31]') and string.find(value, '^{"child":"')
  if is_child and string.sub(value, -1) == '\n' and string.find(value, '"failed_id":', 1, true) then return 1 end
  if value == '{"acted":true}\n' then return 1 end -- _ACTED_ON in handlers/durable/step_errors.py
end
return 0
