-- Part of other scripts. Finds the oldest waiting entry that no hold delays. It reads the index, because any number of
-- held entries may precede that entry in the stream. A held task that no worker has reached yet counts as waiting.
--#include hold_of
local MAX_LINES = 1000

-- Returns the entry's id, or nil. `next_entry` is the first entry that is not indexed, if any. Only the first task of
-- each key and level is read. If MAX_LINES of them are all held, the result is `fallback`.
local function oldest_unheld(base, next_entry, fallback, at_us)
  local limits = key_limits_in(redis.pcall('HMGET', base .. 'flow', 'limits')[1])
  local is_ordered = limits and limits.per_key and limits.per_key.is_ordered
  local oldest, from = next_entry, '-'
  for _ = 1, MAX_LINES do
    local member = redis.pcall('ZRANGEBYLEX', base .. 'waiting', from, '+', 'LIMIT', '0', '1')[1]
    local key = member and string.match(member, '^([^\1]*)\1')
    if not key then return oldest end
    if held_bytes > MAX_HELD_BYTES then break end
    if is_ordered and key ~= '' and hold_of(base .. 't:', key, member, at_us) then
      from = '[' .. key .. '\2' -- an ordered key is not parked, and waits as a whole
    else
      local ms, sequence = string.match(member, MEMBER_END, #key + 5)
      local entry = ms and ms .. '-' .. sequence
      if entry and (not oldest or is_before(entry, oldest)) then oldest = entry end
      from = '(' .. string.sub(member, 1, #key + 4) .. '\255'
    end
  end
  return oldest or fallback
end
