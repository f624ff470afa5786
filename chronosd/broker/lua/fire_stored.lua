-- Purpose  Enqueues the task of a stored schedule and sets its next occurrence, unless the schedule has changed since
--          it was read. Only one daemon therefore fires each occurrence, however many try.
-- KEYS     1 stream (stream)  2 scheduled  3 retry  4 archived  5 completed (zsets)
--          6 timetable (hash)  7 due (zset)  8 fired (hash)  9 flow (hash)
-- ARGV     1 name  2 definition and 3 score in due, as they were read  4 the new score  5 task key prefix
--          6 the id prefix of the schedule's tasks  7 the occurrence in unix seconds
--          then the task, in the long form of enqueue.lua (msg '' = none)
-- Returns  {word, holder}; word: 'changed' | 'passed' | 'fired' | 'taken' (the task already exists)
--          | 'skipped' (the schedule is unique, and the task `holder` has not ended)
--#include occurrence
local timetable, due, fired, index = unpack(KEYS, 6, 9)
local name, definition, score, new_score, prefix, id_prefix, occurrence = unpack(ARGV, 1, 7)
local TASK = 8
if call('ZSCORE', due, name) ~= score or (call('HGET', timetable, name) or '') ~= definition then
  return { 'changed', '' }
end
local word, holder = 'passed', nil
if ARGV[TASK + 2] ~= '' then
  local before = call('HGET', fired, name)
  -- The score inf can recur: since it was read, the schedule may have fired and been set aside as unreadable again.
  if score == 'inf' and (tonumber(before) or 0) >= tonumber(occurrence) then return { 'changed', '' } end
  word, holder = store_occurrence(TASK, prefix, index, id_prefix, function() return before end)
  if not holder then call('HSET', fired, name, occurrence) end
end
if definition == '' then call('ZREM', due, name) else call('ZADD', due, new_score, name) end
return { word, holder or '' }
