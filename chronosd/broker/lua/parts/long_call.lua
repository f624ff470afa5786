-- Part of every script. Unpacks the arguments of a long call. If a call has 3900 arguments, the last one holds all
-- further arguments, encoded as a Redis request, because some servers limit the number of arguments in a request.
-- See MAX_ARGUMENTS in commands.py.
local ARGV = ARGV
if #ARGV == 3900 then
  local packed, words, count = ARGV[3900], {}, 3899
  for i = 1, count do words[i] = ARGV[i] end
  local at = string.find(packed, '$', 1, true)
  while at < #packed do
    local _, header_end, length = string.find(packed, '^%$(%d+)\r\n', at)
    count = count + 1
    words[count] = string.sub(packed, header_end + 1, header_end + length)
    at = header_end + length + 3
  end
  ARGV = words
end
