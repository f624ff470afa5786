-- Purpose  Releases the leases of schedules, and on request deletes the schedules that no other daemon has leased.
-- KEYS     1 schedules (hash: id -> JSON)
-- ARGV     1 owner, then per schedule: id, its keys last, last-ms, fired and lease (strings), '1' to delete it
-- Returns  the number of deleted schedules
-- Note     Another daemon that still has a deleted schedule knows its last occurrence, and stores it again.
local listing, owner = KEYS[1], ARGV[1]
local deleted = 0

for i = 2, #ARGV, 6 do
  local id, last, last_ms, fired, lease, forget = unpack(ARGV, i, i + 5)
  local holder = redis.pcall('GET', lease)
  if holder == owner then
    redis.call('DEL', lease)
    holder = false
  end
  if forget == '1' and not holder then
    redis.call('DEL', last, last_ms, fired)
    redis.pcall('HDEL', listing, id)
    deleted = deleted + 1
  end
end
return deleted
