-- Part of other scripts. Returns a message's kind, or ''. The first match is right, because the kind precedes the
-- arguments and later tasks.
local function kind_in(msg)
  local _, quote = string.find(msg, '"kind"%s*:%s*"')
  local at = quote and string.find(msg, '["\\]', quote + 1)
  if not at then return '' end
  if string.sub(msg, at, at) == '"' then return string.sub(msg, quote + 1, at - 1) end
  while at and string.sub(msg, at, at) == '\\' do at = string.find(msg, '["\\]', at + 2) end
  local is_valid, kind = pcall(cjson.decode, string.sub(msg, quote, at))
  return is_valid and kind or ''
end
