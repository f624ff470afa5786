-- Purpose  Renews the leases of the given entries that are still pending for the consumer, and the unique locks that
--          their tasks hold.
-- KEYS     1 stream (stream)
-- ARGV     1 group  2 consumer  3 task key prefix
--          4 the minimum TTL of the locks in milliseconds (0 = leave locks alone)
--          5 '1' if the consumer's daemon is stopping, else '', then the entries
-- Returns  the entries that are no longer pending for the consumer
-- Note     An entry that was deleted while its task runs is not claimed, because XCLAIM would remove it from the
--          pending entries list, and the run could then not end its task.
--          A renewal is not a new delivery, so the delivery count stays. A stopping daemon sets it to 0, which no
--          delivery does: recover.lua then knows that a kill has only cut the stop short.
--          A lock that expired while its task waited is acquired again, unless another task holds it.
--#include unique
local stream, group, consumer, prefix, lock_ms = KEYS[1], ARGV[1], ARGV[2], ARGV[3], tonumber(ARGV[4])
local is_stopping, lost = ARGV[5] == '1', {}

local function lengthen(fields)
  local id = fields[1] == 'task_id' and fields[2]
  local lock = id and lock_of(message_of(prefix .. id), prefix)
  if lock then hold(lock, id, lock_ms, prefix) end
end

for i = 6, #ARGV do
  local entry = ARGV[i]
  local pending = redis.call('XPENDING', stream, group, entry, entry, 1)[1]
  if not pending or pending[2] ~= consumer then
    lost[#lost + 1] = entry
  else
    local found = redis.call('XRANGE', stream, entry, entry)[1]
    if found then
      redis.call('XCLAIM', stream, group, consumer, 0, entry, 'RETRYCOUNT', is_stopping and 0 or pending[4], 'JUSTID')
      if lock_ms > 0 then lengthen(found[2]) end
    end
  end
end
return lost
