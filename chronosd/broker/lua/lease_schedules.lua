-- Purpose  Takes or renews the leases of schedules, records when each was first seen, and lists them for consoles.
-- KEYS     1 schedules (hash: id -> JSON)
-- ARGV     1 owner  2 lease in milliseconds  3 '1' to refresh the listing
--          then per schedule: id, its keys last, last-ms and lease (strings), newest occurrence that the caller
--          knows of (if it knows none: minus the seconds for which it has had the schedule, a space, and the unix
--          time up to which another version has served it, if any), the listing's JSON before and after the times
-- Returns  {now in milliseconds, then per schedule {last, holder of the lease} or {error}}
-- Note     An unreadable key is an error and does not count as missing, because a schedule that appears to be new
--          loses its earlier occurrences. `last` never decreases, even if its key was lost or set back.
--#include go_last
local listing, owner, lease_ms, refresh = KEYS[1], ARGV[1], ARGV[2], ARGV[3] == '1'
local out = { now_ms }

local function read(key)
  local value = redis.pcall('GET', key)
  if type(value) == 'table' and value.err then return nil, value.err end
  return value or nil
end

local function lease(id, last_key, last_ms_key, lease_key, known, head, tail)
  local text, wrong = read(last_key)
  local last = text and tonumber(text)
  if text and not (last and last >= 0 and last < 1e11) then wrong = 'ERR ' .. last_key .. ' holds no number' end
  local holder, bad = read(lease_key)
  if wrong or bad then return { wrong or bad } end
  local age, inherited = string.match(known, '^%-(%S+) (%d*)$')
  local is_first_sight = age ~= nil
  local least = is_first_sight and math.min(now - tonumber(age), tonumber(inherited) or now) or tonumber(known)
  local go_mark = (is_first_sight or refresh) and (go_last(last_ms_key) or -1)
  if is_first_sight and go_mark >= 0 then least = go_mark end
  if not last or (not is_first_sight and least > last) then
    last = least
    redis.call('SET', last_key, string.format('%d', last))
  end
  if go_mark and go_mark < last then redis.pcall('SET', last_ms_key, string.format('%d000', last)) end
  if not holder then
    redis.call('SET', lease_key, owner, 'PX', lease_ms)
    holder = owner
  elseif holder == owner then
    redis.call('PEXPIRE', lease_key, lease_ms)
  end
  local before = redis.pcall('HGET', listing, id)
  if type(before) == 'table' then before = '' end -- the key has the wrong type, so there is no listing
  if refresh or not before then
    local since = string.match(before or '', '"registered_at":(%d+)') or string.format('%d', now)
    redis.pcall('HSET', listing, id, head .. since .. ',"last_seen":' .. string.format('%d', now) .. tail)
  end
  return { string.format('%d', last), holder }
end

for i = 4, #ARGV, 7 do out[#out + 1] = lease(unpack(ARGV, i, i + 6)) end
return out
