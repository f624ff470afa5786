-- Purpose  Sets or deletes the limits of a single key, or pauses or resumes that key.
-- KEYS     1 stream (stream)  2 flow  3 overrides (hashes)  4 paused_keys (zset): see index
-- ARGV     1 group  2 task key prefix  3 the key  4 'limit' | 'pause' | 'resume'
--          5 for limit: the key's limits (JSON; '' = use the queue's); for pause: the duration in microseconds
-- Returns  'changed' | 'unchanged'
-- Note     A new pause never shortens an existing pause.
local stream, group, prefix, key, action, value = KEYS[1], unpack(ARGV)
local has_overrides = true
local MAX_COUNTED = 2000
--#include index

-- Tasks that started without a max_in_flight have no slots, but count towards the new limit.
local function add_slots_of_active_tasks()
  for _, row in ipairs(redis.pcall('XPENDING', stream, group, '-', '+', MAX_COUNTED)) do -- no rows without a group
    local item = call('XRANGE', stream, row[1], row[1])[1]
    local id = item and value_of(item[2], 'task_id')
    if id and classify(prefix, id, limits) == key then call('ZADD', slots, '0', new_slot(key, row[1], id)) end
  end
end

local before, is_changed = limit_of(key), false
if action == 'pause' then
  is_changed = call('ZADD', paused_keys, 'GT', 'CH', format('%d', math.min(now + value, FOREVER)), key) == 1
elseif action == 'resume' then
  is_changed = call('ZREM', paused_keys, key) == 1 and before.paused_until
else
  is_changed = (call('HGET', overrides, key) or '') ~= value
  if value == '' then call('HDEL', overrides, key) else call('HSET', overrides, key, value) end
  local after = overridden(queue_limit_of(key), value, nil, now)
  if after.most > 0 and before.most == 0 then add_slots_of_active_tasks() end
  if after.interval == 0 then call('DEL', base .. 'rate:' .. key) end
end
if action ~= 'pause' then -- the next fetch applies the key's new limits
  call('ZREM', throttled, key)
  wake({ key })
end
-- Daemons maintain only a queue that has the hash `flow`. Storing it makes them delete the pauses that have ended.
if stored[1] or call('EXISTS', overrides, paused_keys) > 0 then save_index() end
return is_changed and 'changed' or 'unchanged'
