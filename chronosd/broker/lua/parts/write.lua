-- Part of other scripts. Writes fields of a task's hash, including its attempts and stacks.

-- Appends an attempt to the task's field `attempts`, a JSON array that keeps the newest ten.
local function add_attempt(key, attempt)
  local known, starts, list = redis.call('HGET', key, 'attempts') or '', {}, '['
  if #known > 100000 then known = '' end -- another program has written it
  -- This matches only where an attempt begins, because inside a string the quotes would be escaped.
  local start = string.find(known, '{"attempt":', 1, true)
  while start do
    starts[#starts + 1] = start
    start = string.find(known, '{"attempt":', start + 1, true)
  end
  if #starts > 0 and string.sub(known, -2) == '}]' then
    list = '[' .. string.sub(known, starts[math.max(#starts - 8, 1)], -2) .. ','
  end
  redis.call('HSET', key, 'attempts', list .. attempt .. ']')
end

-- Replaces the stack, and keeps one earlier stack that differs from it. The oldest is preferred, because it often shows
-- the cause of the later errors.
local function set_stack(key, stack)
  local last, earlier = unpack(redis.call('HMGET', key, 'stack', 'earlier_stack'))
  if last and last ~= stack and (not earlier or earlier == stack) then
    redis.call('HSET', key, 'earlier_stack', last)
  end
  redis.call('HSET', key, 'stack', stack)
end

-- Writes n field/value pairs from ARGV, beginning at `first`; '' deletes the field.
local function write(key, first, n)
  for f = first, first + 2 * n - 1, 2 do
    if ARGV[f] == 'attempts' then
      add_attempt(key, ARGV[f + 1])
    elseif ARGV[f + 1] == '' then
      redis.call('HDEL', key, ARGV[f])
    elseif ARGV[f] == 'stack' then
      set_stack(key, ARGV[f + 1])
    else
      redis.call('HSET', key, ARGV[f], ARGV[f + 1])
    end
  end
end
