-- Part of other scripts. From 1.4 on, chronos-go keeps a schedule's newest occurrence in `last-ms` instead of `last`.
-- Its leader reads that key only once, and then counts an interval from memory, so daemons must follow Go's times.
--#include clock

-- Returns the value of `last-ms` in unix seconds; nothing if it is absent, invalid or in the future.
local function go_last(key)
  local at_ms = tonumber(redis.pcall('GET', key))
  if at_ms and at_ms >= 0 and at_ms < (now + 1) * 1000 then return math.floor(at_ms / 1000) end
end
