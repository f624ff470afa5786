-- Part of other scripts. Keeps the payload of an adapted task that ends without the knowledge of its library, until a
-- daemon enqueues a notice for it: see tasks/notices.py.
local NOTICE_KIND = 'celery.chronosd_revoked'
local UNREPORTED_S = 86400
-- `,"chronosd:opaque":"` in base64, for each of the three offsets at which it can begin
local OPAQUE_KEYS = { 'LCJjaHJvbm9zZDpvcGFxdWUi', 'ImNocm9ub3NkOm9wYXF1ZSI6', 'Y2hyb25vc2Q6b3BhcXVlIjoi' }

-- Returns the base64 of a message's arguments; nil if it has none.
local function payload_of(msg)
  return string.match(msg, '"payload":"([^"]*)"')
end

local function is_adapted(payload)
  for _, text in ipairs(OPAQUE_KEYS) do
    if string.find(payload, text, 1, true) then return true end
  end
  return false
end

-- Adds an adapted task's payload to `unreported`. Call it after another write, so that a full server accepts it.
local function note_unreported(prefix, msg)
  local payload = payload_of(msg)
  if not payload or not is_adapted(payload) or string.find(msg, '"kind":"' .. NOTICE_KIND .. '"', 1, true) then return end
  local unreported = string.sub(prefix, 1, -3) .. 'unreported'
  if type(redis.pcall('SADD', unreported, payload)) == 'number' then redis.call('EXPIRE', unreported, UNREPORTED_S) end
end
