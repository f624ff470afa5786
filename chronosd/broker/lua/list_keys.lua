-- Purpose  Describes keys of a queue's index: the given keys, and a limited number of others that the script finds.
-- KEYS     1 flow (hash)  2 waiting  3 slots  4 throttled  5 paused_keys (zsets)  6 overrides (hash)
-- ARGV     1 task key prefix  2 how many keys to find in each of five ways (0 = none), then the given keys
-- Returns  {} if the queue has no index. Otherwise {limits, cursor, size of waiting, 1 if all keys were found, rows}.
--          A row: key, its number of members in waiting, the first of them, its number of slots, the first slot's
--          task id, that task's state, the end of its throttling and of its pause (unix microseconds), its own limits.
--          Missing values are false.
-- Note     If there are too many keys, evenly spaced members of waiting are sampled, which finds every key with a large
--          share of the backlog.
local flow, waiting, slots, throttled, prefix, most = KEYS[1], KEYS[2], KEYS[3], KEYS[4], ARGV[1], tonumber(ARGV[2])
local paused_keys, overrides = KEYS[5], KEYS[6]
if redis.call('EXISTS', flow, paused_keys, overrides) == 0 then return {} end
--#include clock
local rows, seen, size = {}, {}, redis.call('ZCARD', waiting)

local function add(key)
  if seen[key] then return end
  seen[key] = true
  local low, high = '[' .. key .. '\1', '(' .. key .. '\2'
  local slot = redis.call('ZRANGEBYLEX', slots, low, high, 'LIMIT', 0, 1)[1]
  local id = slot and string.match(slot, '^[^\1]*\1[^\1]*\1(.*)$') or false
  local state = id and redis.pcall('HGET', prefix .. id, 'state')
  local paused_until = redis.call('ZSCORE', paused_keys, key)
  rows[#rows + 1] = {
    key, redis.call('ZLEXCOUNT', waiting, low, high),
    redis.call('ZRANGEBYLEX', waiting, low, high, 'LIMIT', 0, 1)[1] or false,
    slot and redis.call('ZLEXCOUNT', slots, low, high) or 0, id, type(state) == 'string' and state,
    redis.call('ZSCORE', throttled, key), paused_until and tonumber(paused_until) > now * 1e6 and paused_until,
    redis.call('HGET', overrides, key),
  }
end

local function key_of(member) return string.match(member, '^[^\1]*') end

-- Adds the first `most` keys of a set. Returns whether the set has no further keys.
local function add_first(set)
  local from = '-'
  for found = 0, most do
    local member = redis.call('ZRANGEBYLEX', set, from, '+', 'LIMIT', 0, 1)[1]
    if not member then return true end
    if found < most then add(key_of(member)) end
    from = '[' .. key_of(member) .. '\2'
  end
  return false
end

for i = 3, #ARGV do add(ARGV[i]) end
local has_all_slots, has_all_waiting = add_first(slots), add_first(waiting)
for i = 1, has_all_waiting and 0 or most do
  local rank = math.floor((i - 0.5) * size / most)
  add(key_of(redis.call('ZRANGE', waiting, rank, rank)[1]))
end
local paused = redis.call('ZREVRANGE', paused_keys, 0, most) -- the longest pauses first
local limited = redis.call('HSCAN', overrides, 0, 'COUNT', most + 1)
for i = 1, math.min(#paused, most) do add(paused[i]) end
for i = 1, math.min(#limited[2], 2 * most), 2 do add(limited[2][i]) end
local has_all_overrides = #paused <= most and limited[1] == '0' and #limited[2] <= 2 * most
local facts = redis.call('HMGET', flow, 'limits', 'cursor')
return { facts[1], facts[2], size, has_all_slots and has_all_waiting and has_all_overrides and 1 or 0, rows }
