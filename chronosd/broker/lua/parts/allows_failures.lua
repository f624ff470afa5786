-- Part of other scripts. Whether the group of a member goes on if the member fails, by its plan: see tasks/plan.py.
local function allows_failures(plan, id)
  local group = plan and string.match(id, '^(.-):m%d', 37)
  return group and string.find(plan, '\n' .. group .. ':cb {"allow_failures"', 1, true)
end
