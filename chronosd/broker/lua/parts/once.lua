-- Part of other scripts. Makes a resent call take effect only once. The last of KEYS is the caller's key, and ARGV[1]
-- is the call's name.
-- A client resends a call whose reply was lost, and by then the task may have run and been deleted. A call therefore
-- stores its name and its reply under the key of its caller, which makes one call at a time. A resent call gets the
-- stored reply, and does nothing.
--#include caller

-- Returns the stored reply if this call was executed before; nil if the call is new.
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
