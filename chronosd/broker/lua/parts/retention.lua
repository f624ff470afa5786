-- Part of other scripts. Stores and reads the retention of a completed task. It is in the message, and also in the hash
-- field `retention` if the message is too long for the janitor to read.
local LONG_MESSAGE = 4096 -- bytes

local function note_retention(key, msg, seconds)
  if #msg >= LONG_MESSAGE then redis.call('HSET', key, 'retention', seconds) end
end

local function whole_number(text)
  return text and #text < 16 and tonumber(string.match(text, '^%d+$') or '')
end

-- Returns when a task with this expiry ended, in unix seconds. If its retention is unknown (chronos-go and version 0.3
-- do not store the field), returns its enqueue time instead, or else 0.
local function completed_at(key, expiry)
  local length = redis.pcall('HSTRLEN', key, 'msg')
  if type(length) ~= 'number' or length == 0 then return 0 end
  local retention
  if length < LONG_MESSAGE then
    local msg = redis.call('HGET', key, 'msg')
    local _, at = string.find(msg, '"retention":', 1, true) -- the task's own field precedes its workflow's
    retention = whole_number(at and string.match(msg, '^%s*(%d+)', at + 1))
  else
    retention = whole_number(redis.call('HGET', key, 'retention'))
  end
  if retention then return expiry - retention end
  return (whole_number(redis.call('HGET', key, 'enqueued_at')) or 0) / 1000
end
