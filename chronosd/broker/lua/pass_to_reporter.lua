-- Purpose  Records why an adapted task's run was stopped, and passes its entry to the worker that will report the stop.
-- KEYS     1 stream (stream)  2 cancelled (zset, see mark_cancelled.lua)
-- ARGV     1 group  2 task key prefix  3 entry  4 the run's consumer, whose process has ended
--          5 the reporter's consumer ('' = none: the task's next attempt reports it)  6 the new start mark
--          7 the run's stack ('' = none)
-- Returns  the task's id, also if an earlier call has passed the entry on; or '', without any change, if the entry
--          belongs to another consumer, or the run has not set the start mark
-- Note     The entry stays the same, because a new entry would wait behind the backlog and the queue's limits.
--#include start_mark
--#include value_of
--#include write
local stream, marks = KEYS[1], KEYS[2]
local group, prefix, entry, consumer, reporter, mark, stack = unpack(ARGV)

local pending = redis.pcall('XPENDING', stream, group, entry, entry, 1)[1]
local item = pending and redis.call('XRANGE', stream, entry, entry)[1]
local id = item and value_of(item[2], 'task_id')
if not id then return '' end
if pending[2] == reporter then return id end
local key = prefix .. id
if pending[2] ~= consumer or redis.pcall('HGET', key, 'started_by') ~= entry then return '' end

set_start_mark(key, mark)
if stack ~= '' then set_stack(key, stack) end
if reporter ~= '' then
  redis.call('XCLAIM', stream, group, reporter, 0, entry, 'JUSTID')
  redis.pcall('ZREM', marks, entry .. ' 0 ' .. id, entry .. ' 1 ' .. id) -- or the report would be cancelled too
end
return id
