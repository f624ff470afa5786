-- Purpose  Creates a queue's stream and its consumer group, at id 0, unless they exist.
-- KEYS     1 stream (stream)
-- ARGV     1 group
-- Returns  'created' | 'exists'
-- Note     A server at its memory limit rejects XGROUP CREATE as a script's first write, even if the group exists, but
--          accepts any write after this XACK, which has no effect. A daemon can therefore start, and free memory.
redis.call('XACK', KEYS[1], ARGV[1], '0-0')
local made = redis.pcall('XGROUP', 'CREATE', KEYS[1], ARGV[1], '0', 'MKSTREAM')
if made.err then
  if string.find(made.err, 'BUSYGROUP', 1, true) then return 'exists' end
  return made
end
return 'created'
