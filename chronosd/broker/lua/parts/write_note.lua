-- Part of other scripts. The low-level writes of workflow_record.lua. Unlike that part, it runs no command when it is
-- included, so complete.lua can use it.
local RECORD_TTL = 604800

local function beside(key, name) return string.match(key, '^[^}]*}:') .. name end

local has_requested_check = 0 -- 1 if a check is due at once; a worker then tells its supervisor

local function check_at(key, id, at)
  local checks = beside(key, 'workflows')
  if at == 0 then has_requested_check = 1 end
  if redis.pcall('ZADD', checks, at, string.sub(id, 1, 36)) == 1 then redis.call('EXPIRE', checks, RECORD_TTL) end
end

-- Writes fields and values, given alternately, to the hash of the workflow that `id` belongs to.
local function write_note(key, id, ...)
  local hash = beside(key, 'workflow:' .. string.sub(id, 1, 36))
  redis.pcall('HSET', hash, ...)
  redis.pcall('EXPIRE', hash, RECORD_TTL)
end

local function note_time(key, id, name)
  local clock = redis.call('TIME')
  write_note(key, id, name, string.format('%d.%06d', clock[1], clock[2]))
end
