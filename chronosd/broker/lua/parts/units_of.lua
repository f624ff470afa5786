-- Part of other scripts. Converts a task's cost for a rate; see rate. `limit` has its interval, period and credit.
--#include index_member

-- Returns the units that one start uses, given its cost (nil = none). They are at most the units of one period, of a
-- minute or of the burst, whichever is most, so that a wrong cost cannot stop a queue for days. They are raised by the
-- share of the slack, so that a sliding period holds only the limit and the burst, or the limit and one task.
local function units_of(cost, limit, slack)
  if not (cost and cost > 1 and limit.interval > 0) then return 1 end
  local period = math.max(limit.period, 6e7)
  return math.min(cost, math.max(period, limit.credit + limit.interval) / limit.interval) * (1 + slack / period)
end

-- Returns when a key's `member` of `waiting` is due: once the rate has accumulated its cost, or the whole burst if that
-- is less. A task within the burst thus leaves no debt for a more urgent task. An expired task waits for nothing.
local function due_of(prefix, key, member, limit, tat, slack)
  if limit.credit == 0 or not member then return tat end
  local _, _, id = string.match(member, MEMBER_END, #key + 5)
  local task = redis.pcall('HMGET', prefix .. (id or ''), 'cost', 'expires_at')
  local due = tat + math.min((units_of(tonumber(task[1]), limit, slack) - 1) * limit.interval, limit.credit)
  local expiry_ms = tonumber(task[2]) or 0
  return expiry_ms >= 1 and math.max(math.min(due, expiry_ms * 1000 + slack), tat) or due
end
