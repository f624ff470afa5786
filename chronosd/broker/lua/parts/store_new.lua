-- Part of other scripts. Stores a producer's task; KEYS 1 to 5 are the stream and the sets, as in enqueue.lua.
--#include states
--#include store
local call, stream, scheduled = redis.call, KEYS[1], KEYS[2]

-- Whether the key holds an unfinished task, or something other than a task.
-- With `no_reuse`, a finished task counts too.
local function is_used(key, no_reuse)
  local held = redis.pcall('HMGET', key, 'msg', 'state')
  if held.err then return true end
  return held[1] and (no_reuse or not has_ended(held[2]))
end

-- Stores the task. `mode` and `ms` are as in enqueue.lua.
-- Returns 'pending' | 'scheduled', and the seconds until the task is due.
local function store_new(key, id, is_custom, msg, mode, ms)
  local trace, sets = nil, is_custom and { unpack(KEYS, 2, 5) }
  if #mode > 3 then mode, trace = mode_and_trace(mode) end
  if mode == 'now' or (mode == 'at' and ms / 1000 <= now) then
    store(call, key, id, msg, PENDING, stream, nil, trace, sets)
    return 'pending', 0
  end
  local due = ms / 1000 + (mode == 'in' and now or 0)
  store(call, key, id, msg, SCHEDULED, scheduled, due, trace, sets)
  return 'scheduled', due - now
end
