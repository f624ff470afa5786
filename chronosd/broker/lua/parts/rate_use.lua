-- Part of other scripts. Whether the workers keep up with a rate limit, although it allows some starts now. Tasks are
-- offered in batches, so up to half the slack is often unused for a moment. `tat` comes from rate_allows; if it is the
-- whole slack ahead, the rate has been raised, and no task has started since.
local function keeps_up_with_rate(tat, slack, now)
  return tat > now + slack / 2 and tat < now + slack
end
