-- Part of other scripts. Releases a unique lock if it belongs to the queue and the task still holds it. A message may
-- name any key, so all other keys are left alone. `prefix` is the task key prefix.
local function is_own(lock, prefix)
  local own = string.sub(prefix, 1, -3) .. 'unique:'
  return string.sub(lock, 1, #own) == own
end

local ALIAS = ':alias' -- see unique.lua

-- Returns the name of the lock for the fingerprint of a task's arguments; nil if that is the task's own lock.
local function normal_of(id, prefix)
  local normal = redis.pcall('HGET', prefix .. id, 'normal')
  return type(normal) == 'string' and is_own(normal, prefix) and normal or nil
end

-- Releases the lock and its alias. Call it before deleting the task, whose hash names the alias.
local function unlock(lock, id, prefix)
  if not (is_own(lock, prefix) and redis.pcall('GET', lock) == id) then return end
  redis.call('DEL', lock)
  local normal = normal_of(id, prefix)
  if normal and redis.pcall('GET', normal .. ALIAS) == lock then redis.call('DEL', normal .. ALIAS) end
end
