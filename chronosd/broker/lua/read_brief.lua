-- Purpose  Reads the parts of a long message that a listing shows: the start of the payload, and the text around it.
-- KEYS     1 the task's hash
-- ARGV     1 bytes of the payload's base64 to keep (a multiple of 4)  2 bytes to keep after the payload
-- Returns  {the text before the payload, the beginning of the payload, its whole length, the text after it};
--          {} if there is no message, or it has no payload in the form that chronosd and chronos-go write
-- Note     Redis cannot read a part of a field, so the server copies the whole message, but does not send or decode it.
local MARK = '"payload":"'
local msg = redis.call('HGET', KEYS[1], 'msg') or ''
local kept, behind = tonumber(ARGV[1]), tonumber(ARGV[2])
local _, opened = string.find(string.sub(msg, 1, behind), MARK, 1, true)
local closed = opened and string.find(msg, '"', opened + 1, true)
if not closed then return {} end
return {
  string.sub(msg, 1, opened), string.sub(msg, opened + 1, math.min(opened + kept, closed - 1)), closed - opened - 1,
  string.sub(msg, closed, closed + behind - 1),
}
