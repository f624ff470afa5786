-- Part of other scripts. Deletes the step results, cursor and progress that earlier attempts of a task have stored.
local function forget_steps(key)
  if redis.call('HEXISTS', key, 'steps') == 0 then return end
  redis.call('HDEL', key, 'steps', 'cursor', 'cursor_types', 'progress')
  for _, field in ipairs(redis.call('HKEYS', key)) do
    if string.sub(field, 1, 5) == 'step:' then redis.call('HDEL', key, field) end
  end
end
