-- Purpose  Reads which children an archived task was waiting for, without returning the results of its steps.
-- KEYS     1 the task's hash
-- Returns  their ids; none if the task has cleaned up, because a clean-up begins only once the children have stopped
--#include clean_up
--#include orphans
if has_cleaned_up(redis.call('HGET', KEYS[1], CANCELLED_NOTE)) then return {} end
return open_children(KEYS[1])
