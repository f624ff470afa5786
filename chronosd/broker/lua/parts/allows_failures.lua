-- Part of other scripts. Whether the plan lets a member's group continue if the member fails: see tasks/plan.py.
local function allows_failures(plan, id)
  local group = plan and string.match(id, '^(.-):m%d', 37)
  return group and string.find(plan, '\n' .. group .. ':cb {"allow_failures"', 1, true)
end
