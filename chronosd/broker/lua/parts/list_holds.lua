-- Part of other scripts. Counts the holds that are in force, and lists the longest; see holds. Marks are not holds.
--#include key_limits
local MAX_LISTED, MAX_SCORES, MAX_ENDED = 10, 100, 500

-- Returns the number of holds, and rows of {scope, milliseconds left, reason}. `paused` lists the paused kinds.
local function list_holds(holds, reasons, paused, now_us)
  local after, below = string.format('(%d', now_us), string.format('(%d', FOREVER)
  local in_force, n_reasons = redis.pcall('ZCOUNT', holds, after, below), redis.pcall('HLEN', reasons)
  if type(in_force) ~= 'number' or type(n_reasons) ~= 'number' or in_force == 0 then return 0, {} end

  -- The members in force include marks, and the reasons include ended holds and the pauses of format 15. The count is
  -- too high only if there are marks, and also more than MAX_ENDED ended members.
  local others = redis.call('ZRANGEBYSCORE', holds, '-inf', string.format('%d', now_us), 'LIMIT', 0, MAX_ENDED)
  for _, kind in ipairs(paused) do others[#others + 1] = kind end
  for _, scope in ipairs(others) do n_reasons = n_reasons - redis.call('HEXISTS', reasons, scope) end

  -- A kind sorts before its marks, which have its score. One step for each score therefore skips any number of marks.
  local rows, mark = {}, nil
  for _ = 1, MAX_SCORES do
    local score = redis.call('ZRANGE', holds, below, after, 'BYSCORE', 'REV', 'LIMIT', 0, 1, 'WITHSCORES')[2]
    if not score or #rows == MAX_LISTED then break end
    local left_ms = math.ceil((score - now_us) / 1000)
    for _, scope in ipairs(redis.call('ZRANGEBYSCORE', holds, score, score, 'LIMIT', 0, MAX_LISTED - #rows)) do
      local reason = redis.call('HGET', reasons, scope)
      if reason then rows[#rows + 1] = { scope, left_ms, reason } end
      mark = mark or { string.match(scope, '^[^\1]*'), left_ms, '' }
    end
    below = string.format('(%d', score)
  end
  rows[1] = rows[1] or mark -- an interrupted end_holds has left marks, which still hold their tasks
  return math.max(math.min(in_force, n_reasons), #rows), rows
end
