-- Part of other scripts. Whether the last of a task's stored `attempts` has ended otherwise than by a cancellation.
local function has_failed(attempts)
  return (string.match(attempts or '', '^.*"outcome":"(%a+)"') or 'cancelled') ~= 'cancelled'
end
