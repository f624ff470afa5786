-- Part of other scripts. Finds the hold that covers a waiting task; see holds.
--#include index_member
local hold_ends, held_bytes = {}, 0 -- a cache by scope, and the message bytes that were read to find kinds
local MAX_HELD_BYTES = 4 * 1024 * 1024 -- beyond these bytes, a script that only counts stops asking
local lapsed = {} -- the scopes that were found to have ended, but may still have parked tasks

-- Returns KIND \1 KEY for the task of a key's member of `waiting`, and the end of its hold; nothing if it is not held.
local function hold_of(prefix, key, member, at_us)
  local _, _, id = string.match(member, MEMBER_END, #key + 5)
  local task = redis.pcall('HMGET', prefix .. (id or ''), 'msg', 'key')
  if not task[1] then return end
  held_bytes = held_bytes + #task[1]
  local kind = kind_in(task[1])
  local scope = kind .. '\1' .. (task[2] or '')
  if not hold_ends[scope] then
    local ends = redis.pcall('ZMSCORE', string.sub(prefix, 1, -3) .. 'holds', kind, scope)
    hold_ends[scope] = math.max(tonumber(ends[1]) or 0, tonumber(ends[2]) or 0)
    if ends[2] and hold_ends[scope] <= at_us then lapsed[#lapsed + 1] = scope end
  end
  if hold_ends[scope] > at_us then return scope, hold_ends[scope] end
end
