-- Part of other scripts. A pointer is a string key with the id of the task into which debounced calls are merged. The
-- task's field `debounce` names the pointer in turn, because another task may have taken the id since. The field
-- `normal` names a second pointer, for the fingerprint of the arguments, if that differs from the hash that every
-- release computes.
--#include states

-- Returns the id, state and enqueue time of the pointer's task; nil if a worker has fetched the task, or it is gone.
local function pointed_at(pointer, prefix)
  local id = redis.pcall('GET', pointer)
  if type(id) ~= 'string' then return nil end
  local state, sid, named, normal, first_ms =
    unpack(redis.pcall('HMGET', prefix .. id, 'state', 'sid', 'debounce', 'normal', 'enqueued_at'))
  if named ~= pointer and normal ~= pointer then return nil end
  if not sid and (state == PENDING or state == SCHEDULED) then return id, state, first_ms end
end

-- Deletes a pointer unless its task still waits. A task's hash may name any key, so only the queue's own debounce keys
-- are deleted.
local function drop_pointer(pointer, prefix)
  local base = string.sub(prefix, 1, -3)
  if pointed_at(pointer, prefix) then return end
  if string.sub(pointer, 1, #base + 9) == base .. 'debounce:' then redis.call('DEL', pointer) end
  redis.pcall('ZREM', base .. 'debounced', pointer)
end
