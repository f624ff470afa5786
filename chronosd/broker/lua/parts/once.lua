-- Part of other scripts: a call that is sent twice takes effect once. KEYS ends with the key of its caller, and
-- ARGV[1] is its name.
-- A client whose reply was lost sends its call again, and by then the task may have run and be gone. So a call stores
-- its name and its reply under its caller, which makes one call at a time. The same call then gets the same reply, and
-- does nothing.
local KEPT_MS = '600000' -- see RESEND_S in once.py; as text, which the server need not format
local caller, call_name = KEYS[#KEYS], ARGV[1]

-- The reply that this very call was given before; nil if it is new.
local function earlier_reply()
  local last = redis.call('GET', caller)
  if not last or string.sub(last, 1, #call_name) ~= call_name then return nil end
  redis.call('PEXPIRE', caller, KEPT_MS) -- WAIT covers the earlier call only if this connection writes too
  return cmsgpack.unpack(string.sub(last, #call_name + 1))
end

local function remember(reply)
  redis.call('SET', caller, call_name .. cmsgpack.pack(reply), 'PX', KEPT_MS)
  return reply
end
