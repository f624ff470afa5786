-- Part of other scripts. Adds the fields to a new task's hash that only some tasks have. `trace` may be nil.
--#include long_message
--#include trace
local function store_extras(call, key, msg, trace)
  local head = head_if_long(msg)
  if head then call('HSET', key, 'head', head) end -- for read_status.lua
  if trace then leave_trace(key, trace) end
end
