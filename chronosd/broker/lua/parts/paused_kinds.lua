-- Part of other scripts. Lists the paused kinds as {kind, score}, by ascending score; see holds.
--#include key_limits
local function paused_kinds(holds)
  local found, score = {}, FOREVER
  while true do
    local first = redis.pcall('ZRANGEBYSCORE', holds, string.format('(%d', score), '+inf', 'LIMIT', 0, 1, 'WITHSCORES')
    if not first[1] or tonumber(first[2]) == math.huge then return found end
    score = tonumber(first[2])
    found[#found + 1] = { kind = string.match(first[1], '^[^\1]*'), score = score }
  end
end
