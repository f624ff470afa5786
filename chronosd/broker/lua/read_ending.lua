-- Purpose  Reads a task's state and, if the task has ended, how. Changes nothing.
-- KEYS     1 the task's hash
-- Returns  {state}; for a completed or archived task {state, msg, error}; nothing if there is no such task
--#include states
local state = redis.call('HGET', KEYS[1], 'state')
if has_ended(state) then return redis.call('HMGET', KEYS[1], 'state', 'msg', 'error') end
return state and { state }
