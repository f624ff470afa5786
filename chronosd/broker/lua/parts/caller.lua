-- Part of other scripts. The key of a call's receipt, the call's name, and how long the receipt lasts: see once.lua.
local KEPT_MS = '600000' -- see RESEND_S in once.py; a string, so that the server need not format it
local caller, call_name = KEYS[#KEYS], ARGV[1]
