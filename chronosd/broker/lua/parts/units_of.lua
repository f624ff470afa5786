-- Part of other scripts. Returns the units that one start of a task uses of a rate, given its cost (nil = none); see
-- rate. They are at most the units of one period, or of a minute if that is longer, so that a wrong cost cannot stop a
-- queue for days. They are raised by the share of the burst, so that a sliding period holds the limit and one task.
local function units_of(cost, interval, period, burst)
  if not (cost and cost > 1 and interval > 0) then return 1 end
  period = math.max(period, 6e7)
  return math.max(math.min(cost, period / interval), 1) * (1 + burst / period)
end
