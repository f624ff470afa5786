-- Part of other scripts. Writes the hash of a successful task that is kept for `seconds`. `success` is the JSON of its
-- successful attempt ('' = none). Returns the task's score in the set `completed`, to which the caller must add it.
--#include clock
--#include retention
--#include state_values
local scores = {}

local function keep(key, msg, seconds, success)
  redis.call(
    'HDEL', key, 'entry', 'sid', 'run', 'started_at', 'crashes', 'evidence', 'returned', 'unknown_since', 'free_starts',
    'error', 'plan', 'rank'
  )
  if success == '' then
    redis.call('HSET', key, 'msg', msg, 'state', COMPLETED)
  else
    redis.call('HSET', key, 'msg', msg, 'state', COMPLETED, 'success', success)
  end
  note_retention(key, msg, seconds)
  scores[seconds] = scores[seconds] or string.format('%.6f', now + seconds)
  return scores[seconds]
end
