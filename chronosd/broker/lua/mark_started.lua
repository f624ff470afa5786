-- Purpose  Records that a run is about to do its task's work, and tells it whether an earlier run has begun that.
-- KEYS     1 the task's hash
-- ARGV     1 entry  2 '1' = an earlier run's mark stays
-- Returns  'marked' | 'repeated' (an earlier run has the mark) | 'lost' (the run no longer owns the task)
-- Note     A resent call finds its own entry, and gets the same reply. A rerun deletes the mark: see run_task.lua.
--#include clock
--#include states
local key, entry, is_once = KEYS[1], ARGV[1], ARGV[2] == '1'

local task = redis.pcall('HMGET', key, 'sid', 'state', 'started_by')
if task[1] ~= entry or task[2] ~= ACTIVE then return 'lost' end
if is_once and task[3] and task[3] ~= entry then return 'repeated' end
-- A server at its memory limit takes no HSET as a script's first write, but any after this one.
redis.call('HDEL', key, 'started_by')
redis.call('HSET', key, 'started_by', entry, 'marked_at', string.format('%d', now_ms))
return 'marked'
