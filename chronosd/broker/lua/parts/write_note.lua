-- Part of other scripts. The writes behind workflow_record.lua. Including it runs no command, so complete.lua can.
local RECORD_TTL = 604800

local function beside(key, name) return string.match(key, '^[^}]*}:') .. name end

local function check_at(key, id, at)
  local checks = beside(key, 'workflows')
  if redis.pcall('ZADD', checks, at, string.sub(id, 1, 36)) == 1 then redis.call('EXPIRE', checks, RECORD_TTL) end
end

local function write_note(key, id, field, value)
  local hash = beside(key, 'workflow:' .. string.sub(id, 1, 36))
  redis.pcall('HSET', hash, field, value)
  redis.pcall('EXPIRE', hash, RECORD_TTL)
end

local function note_time(key, id, name)
  local clock = redis.call('TIME')
  write_note(key, id, name, string.format('%d.%06d', clock[1], clock[2]))
end
