-- Purpose  Reads which children an archived task was waiting for, without sending the results of its steps.
-- KEYS     1 the task's hash
-- Returns  their ids; none if the task has cleaned up, because a clean-up begins only once they have stopped
--#include clean_up
--#include orphans
local clean_up = redis.call('HGET', KEYS[1], CANCELLED_NOTE)
if clean_up and clean_up ~= EMPTY_NOTE then return {} end
return open_children(KEYS[1])
