-- Purpose  Notes in the listing of each unleased schedule that a daemon has started without it. The next daemon that
--          has the schedule rewrites the listing, and so removes the note.
-- KEYS     1 schedules (hash: id -> JSON)
-- ARGV     per schedule: id, key of lease (string)
-- Returns  nothing
--#include clock
local listing = KEYS[1]

for i = 1, #ARGV, 2 do
  local id, lease = ARGV[i], ARGV[i + 1]
  local entry = redis.call('HGET', listing, id)
  local head = entry and not string.find(entry, ',"lacked_at":%d+}$') and string.match(entry, '^(.*)}$')
  if head and redis.call('EXISTS', lease) == 0 then
    redis.call('HSET', listing, id, string.format('%s,"lacked_at":%d}', head, now))
  end
end
