-- Purpose  Takes over entries whose leases have expired. It does nothing if the server's clock has jumped ahead,
--          because every lease then looks expired.
-- KEYS     1 stream (stream)
-- ARGV     1 group  2 consumer that gets the entries  3 milliseconds without a renewal  4 cursor
--          5 about how many to scan  6 the latest time that the clock can show without a jump, unix ms ('' = unknown)
-- Returns  'jumped' (nothing was changed), or {next cursor, the claimed entries, the number of deleted entries found,
--          1 if a chronos-go server serves the queue too, else 0, the claimed entries whose daemon was stopping
--          (see renew_leases.lua)}
--#include clock
--#include value_of
local stream, group, consumer, idle, cursor, count = KEYS[1], ARGV[1], ARGV[2], ARGV[3], ARGV[4], ARGV[5]
local latest = tonumber(ARGV[6])
local SILENT_MS = 60000

-- Returns 1 if chronos-go serves the queue, else 0. Its consumers are named by UUIDs (see Consumer.is_go). They ask for
-- tasks every second and are never deleted, so a silent consumer does not count.
local function has_go()
  for _, facts in ipairs(redis.pcall('XINFO', 'CONSUMERS', stream, group)) do
    local name = value_of(facts, 'name')
    local is_uuid = #name == 36 and string.find(name, '^%x+%-%x+%-%x+%-%x+%-%x+$')
    if is_uuid and value_of(facts, 'idle') < SILENT_MS then return 1 end
  end
  return 0
end

if latest and now * 1000 > latest then return 'jumped' end
local shared = has_go()
local found = redis.call('XAUTOCLAIM', stream, group, consumer, idle, cursor, 'COUNT', count, 'JUSTID')
local stopped = {}
for _, entry in ipairs(found[2]) do
  local pending = entry and redis.call('XPENDING', stream, group, entry, entry, 1)[1]
  if pending and pending[4] == 0 then stopped[#stopped + 1] = entry end
end
return { found[1], found[2], found[3] and #found[3] or 0, shared, stopped }
