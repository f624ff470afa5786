-- Purpose  Stores one pending task that has a random id and no options, and registers its queue. This is the usual
--          call, so it sends four commands and, for most tasks, defines no function. It cannot be used on a cluster.
-- KEYS     1 stream (stream)  2 caller (string: see once.lua)
-- ARGV     1 id, which is also the name of the call  2 task key prefix  3 msg  4 the set of all queues
--          5 the queue's name  6 the trace text, if the task has one (see trace.lua)
-- Returns  1
-- Note     The receipt is written before the task, because one command can then both read and write it. It is deleted
--          if the task cannot be stored.
--#include caller
--#include state_values
local id, key, msg, trace = call_name, ARGV[2] .. call_name, ARGV[3], ARGV[6]

local last = redis.pcall('SET', caller, id, 'PX', KEPT_MS, 'GET')
if last == id then return 1 end
if type(last) == 'table' then -- a server that rejects writes now may have stored the task before
  return redis.call('GET', caller) == id and 1 or last
end

local reply = redis.pcall('XADD', KEYS[1], '*', 'task_id', id)
if type(reply) == 'string' then
  local now_ms
  if string.sub(reply, -2) == '-0' then
    -- Only the first entry of a millisecond is sure to have the clock's time. The first entry of a new stream is one.
    now_ms = string.sub(reply, 1, -3)
    redis.pcall('SADD', ARGV[4], ARGV[5])
  else
    local time = redis.call('TIME')
    now_ms = time[1] .. string.sub('00000' .. time[2], -6, -4)
  end
  reply = redis.pcall('HSET', key, 'msg', msg, 'state', PENDING, 'enqueued_at', now_ms)
end
if type(reply) == 'table' then
  redis.call('DEL', caller)
  return reply
end

if trace or #msg > 4096 then -- a shorter message has no head
--#include store_extras
  store_extras(redis.call, key, msg, trace)
end
return 1
