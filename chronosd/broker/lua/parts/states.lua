-- Part of other scripts. The states of a task, and whether a state is final.
--#include state_values
local function has_ended(state)
  return state == COMPLETED or state == ARCHIVED
end
