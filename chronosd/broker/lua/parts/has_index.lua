-- Part of other scripts. Returns whether a queue needs its index, whether single keys have limits or pauses (see
-- index), and whether the queue is held (see hold_queue). One command answers all three, because EXISTS counts a key
-- as often as it is named.
local function has_index(flow)
  local base = string.sub(flow, 1, -5)
  local overrides, paused_keys, held = base .. 'overrides', base .. 'paused_keys', base .. 'held'
  local found = redis.call(
    'EXISTS', flow, overrides, overrides, paused_keys, paused_keys, held, held, held, held, held, held
  )
  return found % 6 > 0, found % 6 > 1, found >= 6
end
