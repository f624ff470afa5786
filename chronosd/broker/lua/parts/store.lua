-- Part of other scripts. The one way in which a new task is stored: in its location, and as its hash.
--#include clock
--#include trace

-- `call` is redis.call, or redis.pcall: then an error is returned, and nothing is stored.
-- `location` is the stream, or with a `score` in unix seconds the set for the task's state.
-- `sets` are the queue's sets if the id may have been used before, and have left something. It and `trace` may be nil.
local function store(call, key, id, msg, state, location, score, trace, sets)
  -- The location first: if its key is of another type, no message must stay that blocks the id, nor an earlier task
  -- of that id be deleted.
  local added
  if score then
    added = call('ZADD', location, string.format('%.6f', score), id)
  else
    added = call('XADD', location, '*', 'task_id', id)
  end
  if type(added) == 'table' then return added end
  if sets then
    call('DEL', key)
    for _, set in ipairs(sets) do
      if set ~= location then redis.pcall('ZREM', set, id) end
    end
  end
  call('HSET', key, 'msg', msg, 'state', state, 'enqueued_at', now_ms)
  if trace then leave_trace(key, trace) end
end
