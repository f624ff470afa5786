-- Part of other scripts. Recognises the unfinished tasks whose deletion would leave work half done.

local function has_step_field(key)
  for _, field in ipairs(redis.call('HKEYS', key)) do
    if string.sub(field, 1, 5) == 'step:' and field ~= 'step:\31!output' then return true end
  end
  return false
end

local function has_output(key)
  return string.find(redis.call('HGET', key, 'step:\31!output') or '', '"pieces":[1-9]') ~= nil -- see tasks/output.py
end

-- Whether a task belongs to a child of Task.run (see is_in_child in workflows/decisions.py), or has stored steps.
-- `steps` is the task's hash field of that name.
local function is_under_way(key, id, steps)
  if string.sub(id, 37, 37) == ':' and string.find(id, '^%x+%-%x+%-8%x+%-[9b]%x+%-%x+:') then return true end
  return steps and has_step_field(key) -- a progress report sets `steps` too
end
