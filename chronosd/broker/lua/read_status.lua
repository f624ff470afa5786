-- Purpose  Reads the fields for a task's status, without the arguments of a long message. Changes nothing.
-- KEYS     1 the task's hash
-- ARGV     the names of further fields
-- Returns  {state, msg, the further fields}; nothing if there is no such task
--#include long_message
--#include states
local key = KEYS[1]
local fields = redis.call('HMGET', key, 'state', 'head', unpack(ARGV))
local state, head = fields[1], fields[2]
if not state then return false end
if head and (state == PENDING or state == ACTIVE or state == SCHEDULED) then
  fields[2] = head .. '"}' -- such a task has no result or error to report, so its message is not even copied
  return fields
end
local msg = redis.call('HGET', key, 'msg')
head = msg and head_if_long(msg)
local closed = head and string.find(msg, '"', #head + 1, true)
fields[2] = closed and head .. string.sub(msg, closed) or msg
return fields
