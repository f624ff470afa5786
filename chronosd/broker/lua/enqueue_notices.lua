-- Purpose  Enqueues notices for one batch of the tasks whose end an adapter has yet to report.
-- KEYS     1 stream (stream)  2 unreported (set of payloads, see parts/unreported.lua)
-- ARGV     1 task key prefix  2 the maximum number of notices  3 budget (payload bytes)
--          4, 5, 6 the parts of a notice's message: before the id, between id and payload, and after the payload
-- Returns  the number of payloads that are left
--#include states
--#include store
local stream, unreported, prefix = KEYS[1], KEYS[2], ARGV[1]
local most, budget, head, middle, tail = tonumber(ARGV[2]), tonumber(ARGV[3]), ARGV[4], ARGV[5], ARGV[6]
redis.call('XLEN', stream) -- raises before the first write if the key is not a stream

for _ = 1, most do
  local payload = budget > 0 and redis.call('SRANDMEMBER', unreported)
  if not payload then break end
  redis.call('SREM', unreported, payload) -- first, so that a full server accepts any write
  budget = budget - #payload
  local id = 'revoked-' .. string.sub(redis.sha1hex(payload), 1, 20)
  if redis.call('EXISTS', prefix .. id) == 0 then
    store(redis.call, prefix .. id, id, head .. id .. middle .. payload .. tail, PENDING, stream)
  end
end
return redis.call('SCARD', unreported)
