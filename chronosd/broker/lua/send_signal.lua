-- Purpose  Stores a signal with a task, and makes the task pending if it sleeps until then.
-- KEYS     1 stream (stream)  2 retry (zset)  3 caller (string)
-- ARGV     1 name of the call  2 task key prefix  3 id  4 the signal's field  5 its JSON
--          6 the most bytes of all signals of a task
-- Returns  'stored' | 'duplicate' (the first value stays) | 'timed out' | 'completed' | 'archived' | 'absent' | 'full'
-- Note     A wait has timed out once its deadline has passed, even if its task has not woken yet.
--#include clock
--#include once
--#include states
--#include wake
local earlier = earlier_reply()
if earlier then return earlier end
local stream, retry, prefix, id, field, value = KEYS[1], KEYS[2], ARGV[2], ARGV[3], ARGV[4], ARGV[5]
local step_field = 'step:' .. string.sub(field, #'signal:' + 1)

-- Whether a step is an open wait that is past its deadline: see Wait in tasks/steps.py.
local function is_overdue(step)
  if not step or string.sub(step, -2) ~= '}\n' then return false end
  local deadline = tonumber(string.match(step, '"until":([%d.e+]+)') or '')
  return deadline and deadline <= now
end

local state, known, bytes, step = unpack(redis.call('HMGET', prefix .. id, 'state', field, 'signals', step_field))
if not state then return 'absent' end
if has_ended(state) then return state == COMPLETED and 'completed' or 'archived' end
if known == 'null' then return 'timed out' end
if known then return remember('duplicate') end -- a write, so that a confirmation covers the first signal
if is_overdue(step) then return 'timed out' end
bytes = (tonumber(bytes or '') or 0) + #field + #value
if bytes > tonumber(ARGV[6]) then return 'full' end
redis.call('ZCARD', retry) -- raises, before anything is written, if that is no sorted set

redis.call('HSET', prefix .. id, field, value, 'signals', bytes)
wake(stream, retry, prefix, id, field)
return remember('stored')
