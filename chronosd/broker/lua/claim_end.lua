-- Purpose  Decides whether the outcome of an adapted task's run counts, although the run may have lost its lease.
-- KEYS     1 the task's hash
-- ARGV     1 the run's entry
-- Returns  0 if a later run has reported the task as lost; otherwise 1, which also prevents such a report
--#include start_mark
--#include states
local key, entry = KEYS[1], ARGV[1]

local sid, state, mark = unpack(redis.pcall('HMGET', key, 'sid', 'state', 'started_by'))
-- A missing mark means that the task was deleted, or that the server has lost its newest writes.
if not mark or mark == 'ended' or (sid == entry and state == ACTIVE) then return 1 end
if mark ~= entry or state == ARCHIVED then return 0 end -- version 0.7 reports a loss without changing the mark
set_start_mark(key, 'ended')
return 1
