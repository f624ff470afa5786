-- Part of other scripts. Returns a long message up to the start of its payload, which includes its id and kind.
-- Returns nothing for a short message, or for one that has no payload in the form that chronosd and chronos-go write.
local function head_if_long(msg)
  local LONG = 16384
  if #msg <= LONG then return nil end
  local _, opened = string.find(string.sub(msg, 1, LONG), ',"payload":"', 1, true) -- in a string, quotes are escaped
  return opened and string.sub(msg, 1, opened)
end
