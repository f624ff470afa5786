-- Purpose  Takes over entries whose leases were not renewed for a while, unless the server's clock has jumped ahead:
--          then every lease looks that old.
-- KEYS     1 stream (stream)
-- ARGV     1 group  2 consumer that gets them  3 milliseconds without a renewal  4 cursor
--          5 about how many to scan  6 the latest that the clock can show without a jump, unix ms ('' = unknown)
-- Returns  'jumped' (nothing was changed), or
--          {next cursor, the entries, how many others were deleted, 1 if a chronos-go server has the queue too, else 0}
--#include clock
--#include value_of
local stream, group, consumer, idle, cursor, count = KEYS[1], ARGV[1], ARGV[2], ARGV[3], ARGV[4], ARGV[5]
local latest = tonumber(ARGV[6])
local SILENT_MS = 60000

-- Its consumers have a UUID for a name, as Consumer.is_go says. They ask for tasks every second, and are never deleted.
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
return { found[1], found[2], found[3] and #found[3] or 0, shared }
