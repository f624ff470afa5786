-- Purpose  Sets the start mark of a run that is about to execute an adapted task, and reports whether an earlier run
--          has started the task.
-- KEYS     1 the task's hash
-- ARGV     1 entry  2 '1' = the task must not start twice
-- Returns  'marked' | 'lost' (the run no longer owns the task) | 'repeated' (the run must report that an earlier run
--          was lost) | 'redelivered' (marked, and the earlier run's mark was 'died') | any other mark that
--          claim_end.lua or pass_to_reporter.lua has set for the earlier run
-- Note     A resent call gets the same reply, or 'marked' for 'redelivered'.
--          A rerun deletes the mark: see run_task.lua.
--#include clock
--#include start_mark
--#include states
local key, entry, is_once = KEYS[1], ARGV[1], ARGV[2] == '1'

local sid, state, mark = unpack(redis.pcall('HMGET', key, 'sid', 'state', 'started_by'))
if sid ~= entry or state ~= ACTIVE then return 'lost' end
if mark and mark ~= entry then
  local is_loss = mark == 'repeated' or mark == 'died' or string.find(mark, '^%d')
  if not is_loss and (is_once or mark ~= 'cut_off') then return mark end
  if is_once then
    set_start_mark(key, 'repeated') -- from now on, the outcome of the earlier run does not count
    return 'repeated'
  end
end
set_start_mark(key, entry, 'marked_at', now_ms)
return mark == 'died' and 'redelivered' or 'marked'
