-- Part of other scripts. Finds waiting entries in an indexed queue. There the group's position does not show what was
-- delivered, so every entry that is not pending is waiting.
local UNDELIVERED_PAGE = 100

-- Returns up to `most` waiting entries with their fields, after the entry `after` ('' = from the first), or with
-- `backwards` before it. Once `most_passed` pending entries have been skipped, the next entry counts as waiting.
local function undelivered(stream, group, after, most, backwards, most_passed)
  local found, passed = {}, 0
  local command, first, last = 'XRANGE', '-', '+'
  if backwards then command, first, last = 'XREVRANGE', '+', '-' end
  while true do
    local page = redis.call(command, stream, after == '' and first or '(' .. after, last, 'COUNT', UNDELIVERED_PAGE)
    if not page[1] then return found end
    after = page[#page][1]
    local low, high, is_pending = page[1][1], after, {}
    if backwards then low, high = high, low end
    -- The count exceeds the page size, because a deleted entry may still be pending.
    for _, row in ipairs(redis.pcall('XPENDING', stream, group, low, high, 100 * UNDELIVERED_PAGE)) do
      is_pending[row[1]] = true
    end
    for _, item in ipairs(page) do
      if is_pending[item[1]] and passed < most_passed then
        passed = passed + 1
      else
        found[#found + 1] = item
        if #found == most then return found end
      end
    end
    if #page < UNDELIVERED_PAGE then return found end
  end
end
