-- Part of other scripts. A unique lock: a key with a TTL whose value is the id of the task that holds it. It is only
-- ever lengthened, and released only for its holder.
-- Its name has the hash that Go and every release compute, which depends on how the arguments are written. The lock
-- with their fingerprint instead is the `normal` one. A task with another lock stores that lock's name in the alias of
-- the normal one. An alias locks nothing by itself, so it does no harm that Go and earlier releases leave it to expire.
--#include states
--#include unlock

local MAX_MESSAGE_BYTES = 67108864 -- bytes; a longer message is not read

-- The message of a task: '' if it is too long to be read, false if there is none.
local function message_of(key)
  local length = redis.pcall('HSTRLEN', key, 'msg')
  if type(length) ~= 'number' then return false end
  return length <= MAX_MESSAGE_BYTES and redis.call('HGET', key, 'msg') or length > 0 and ''
end

-- The string under a name in a message; nil if there is none, or it is empty. The message is searched as text: no
-- script parses one. Inside a string the quotes round the name would be escaped.
local function text_of(msg, name)
  name = '"' .. name .. '"'
  local _, at = string.find(msg, name, 1, true)
  local first, tries = nil, 0
  while at and not first and tries < 100 do -- what is not followed by a string is itself one, under another name
    _, first = string.find(msg, '^%s*:%s*"', at + 1)
    if not first then _, at = string.find(msg, name, at + 1, true) end
    tries = tries + 1
  end
  if not first or string.sub(msg, first + 1, first + 1) == '"' then return nil end
  local last = string.find(msg, '[^\\]"', first + 1)
  if not last then return nil end
  local found = string.gsub(string.sub(msg, first + 1, last), '\\u(%x%x%x%x)', function(hex)
    local code = tonumber(hex, 16)
    if code < 128 then return string.char(code) end
    local low = 128 + code % 64
    if code < 2048 then return string.char(192 + math.floor(code / 64), low) end
    return string.char(224 + math.floor(code / 4096), 128 + math.floor(code / 64) % 64, low)
  end)
  return (string.gsub(found, '\\(.)', '%1'))
end

-- The lock that a message names, nil for none. A key that is not the queue's own is no lock: other
-- programs write messages too. `prefix` is the task key prefix.
local function lock_of(msg, prefix)
  local lock = type(msg) == 'string' and text_of(msg, 'unique_key')
  return lock and is_own(lock, prefix) and lock or nil
end

-- For how many milliseconds a task holds its lock. The text comes from the hash and may be anything. (Lua accepts nan
-- and inf as numbers; Redis accepts no TTL near the end of its clock.)
local function lock_ms(text, default)
  local ms = tonumber(text or '')
  if not ms or not (ms >= 1 and ms <= 1e14) then return default end
  return math.floor(ms)
end

-- Returns whether the key has this value now.
local function keep_key(key, value, ms)
  local found = redis.pcall('GET', key)
  if found == value then
    local left = redis.call('PTTL', key)
    if left >= 0 and left < ms then redis.call('PEXPIRE', key, ms) end
  elseif found == false then
    redis.call('SET', key, value, 'PX', ms)
  end
  return found == value or found == false
end

-- Keeps the lock for at least ms from now; takes it if it is free, unless another task has it.
local function hold(lock, id, ms, prefix)
  local normal = is_own(lock, prefix) and keep_key(lock, id, ms) and normal_of(id, prefix)
  if normal then keep_key(normal .. ALIAS, lock, ms) end
end

-- The id and state of another task that holds the lock and has not ended; nil if there is none. A holder that is
-- archived, completed or deleted does not count: chronos-go ends a task before it releases the lock.
local function holder_of(lock, id, prefix)
  local holder = redis.pcall('GET', lock)
  if holder == false or holder == id then return nil end
  if type(holder) ~= 'string' then return '', '' end -- something else lives there
  local key = prefix .. holder
  if redis.pcall('HEXISTS', key, 'msg') ~= 1 then return nil end
  local state = redis.call('HGET', key, 'state')
  if has_ended(state) then return nil end
  return holder, state or ''
end

-- The same for any lock of equal arguments. `normal` and `verbatim` are as in `Flow`, and may be nil.
local function equal_holder(lock, id, prefix, normal, verbatim)
  local aliased = redis.pcall('GET', (normal or lock) .. ALIAS)
  for _, name in ipairs({ lock, normal or false, verbatim or false, aliased }) do
    if name == lock or type(name) == 'string' and is_own(name, prefix) then
      local holder, state = holder_of(name, id, prefix)
      if holder then return holder, state end
    end
  end
end
