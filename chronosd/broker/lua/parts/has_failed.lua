-- Part of other scripts. Whether the last of a task's stored `attempts` has an outcome other than 'cancelled'.
local function has_failed(attempts)
  return (string.match(attempts or '', '^.*"outcome":"(%a+)"') or 'cancelled') ~= 'cancelled'
end
