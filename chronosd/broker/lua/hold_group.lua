-- Purpose  Extends the time for which an open group waits for a member. It never shortens that time.
-- KEYS     1 members (set)
-- ARGV     1 '1'  then a follow-up of the kind 'hold' (see follow.lua)
-- Returns  nothing
--#include follow
local _, problem = follow(1, true)
if problem then return redis.error_reply(problem) end
