-- Part of other scripts. Deletes the step results, cursor, progress and output that a task's attempts have stored.
local function forget_steps(key)
  if redis.call('HEXISTS', key, 'steps') == 0 then return end
  redis.call('HDEL', key, 'steps', 'cursor', 'cursor_types', 'progress')
  for _, field in ipairs(redis.call('HKEYS', key)) do
    if string.sub(field, 1, 5) == 'step:' or string.sub(field, 1, 4) == 'out:' then redis.call('HDEL', key, field) end
  end
end
