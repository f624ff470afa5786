-- Purpose  Reads a task's whole hash, and its locations.
-- KEYS     1 stream (stream)  2 scheduled  3 retry  4 archived  5 completed (zsets)  6 the task's hash
-- ARGV     1 group  2 id  3 maximum bytes of the message
-- Returns  {a flat list of the hash's fields and values (msg is the message's length if it exceeds the maximum);
--          the task's scores in the four sets, false for a set that does not list it;
--          {entry, consumer, milliseconds since its lease was renewed, deliveries}, or {} if the task is not known
--          to have a pending entry (an entry that a chronos-go server owns is not noted in the hash)}
local stream, key, group, id = KEYS[1], KEYS[6], ARGV[1], ARGV[2]
local fields, scores, owner = {}, {}, {}

local length = redis.pcall('HSTRLEN', key, 'msg')
if type(length) == 'number' and length <= tonumber(ARGV[3]) then
  fields = redis.call('HGETALL', key)
elseif type(length) == 'number' then
  for _, name in ipairs(redis.call('HKEYS', key)) do
    fields[#fields + 1] = name
    fields[#fields + 1] = name == 'msg' and length or redis.call('HGET', key, name)
  end
end
for k = 2, 5 do
  local score = redis.pcall('ZSCORE', KEYS[k], id)
  scores[k - 1] = type(score) == 'string' and score
end
local sid = redis.pcall('HGET', key, 'sid')
if type(sid) == 'string' and string.find(sid, '^%d+%-%d+$') then
  local pending = redis.pcall('XPENDING', stream, group, sid, sid, 1)
  if not pending.err and pending[1] then owner = pending[1] end
end
return { fields, scores, owner }
