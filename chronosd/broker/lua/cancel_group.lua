-- Purpose  Deletes an open group of a cancelled workflow, and notes in the workflow's hash that the group's callback
--          will not run.
-- KEYS     1 members (set)  2 results (hash)
-- ARGV     1 id of the callback
-- Returns  nothing
--#include workflow_record
if redis.call('DEL', KEYS[1], KEYS[2]) > 0 then note_loss(KEYS[1], ARGV[1]) end
