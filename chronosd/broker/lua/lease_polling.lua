-- Purpose  Takes, renews or releases the lease of the daemon that polls a set of queues.
-- KEYS     1 poller (string)
-- ARGV     1 owner  2 the length of the lease in milliseconds (0 = release it)
-- Returns  1 if the owner holds the lease, else 0
-- Note     A lease that would outlast its length, as after the clock was set back, is void.
local lease, owner, length = KEYS[1], ARGV[1], tonumber(ARGV[2])
local is_own = redis.pcall('GET', lease) == owner

if length == 0 then
  if is_own then redis.call('DEL', lease) end
  return 0
end
if not is_own then
  local left = redis.call('PTTL', lease)
  if left > 0 and left <= length then return 0 end
end
redis.call('SET', lease, owner, 'PX', length)
return 1
