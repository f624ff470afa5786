-- Part of other scripts. Stores a new task in its location and in its hash. Only enqueue_single.lua does that itself.
--#include clock
--#include store_extras

-- `call` is redis.call or redis.pcall. With redis.pcall an error is returned, and nothing is stored.
-- `location` is the stream, or with a `score` in unix seconds the set for the task's state.
-- `sets` are the queue's sets if the producer chose the id, so that an earlier task may have to be removed.
-- `sets` and `trace` may be nil.
local function store(call, key, id, msg, state, location, score, trace, sets)
  -- The location is written first. If its key has the wrong type, no message must remain that blocks the id, and an
  -- earlier task with that id must not be deleted.
  local added
  if score then
    added = call('ZADD', location, string.format('%.6f', score), id)
  else
    added = call('XADD', location, '*', 'task_id', id)
  end
  if type(added) == 'table' then return added end
  if sets then
    call('DEL', key, string.sub(key, 1, -#id - 3) .. 'cancelled:' .. id) -- see cancelled_task.lua
    for _, set in ipairs(sets) do
      if set ~= location then redis.pcall('ZREM', set, id) end
    end
    call('HSET', key, 'msg', msg, 'state', state, 'enqueued_at', now_ms, 'chosen_id', 1)
  else
    call('HSET', key, 'msg', msg, 'state', state, 'enqueued_at', now_ms)
  end
  store_extras(call, key, msg, trace)
end
