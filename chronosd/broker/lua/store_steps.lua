-- Purpose  Stores step results, step errors, cursors, progress and output in the hashes of running tasks.
-- KEYS     1 stream (stream)
-- ARGV     1 group  2 task key prefix
--          then per task: entry, id, n, and n times: hash field, value
-- Returns  {entries whose tasks belong to other runs (lost), entries that are gone with their tasks (missing),
--          entries whose attempts must stop (cancelled)}; nothing was stored for lost and missing entries
-- Note     The result of a step proves that the task makes progress, so its crash count is reset.
--          A task with a result or a cursor no longer expires, because its work must not stay half done.
--          A missing task was ended by another worker, or lost by the server; only the lease tells which.
--          A task without a hash whose entry is still pending was deleted by hand, and its run continues to its end.
--#include clean_up
--#include states
local argv, stream, group, prefix, lost, missing, cancelled = ARGV, KEYS[1], ARGV[1], ARGV[2], {}, {}, {}

local function is_result(field)
  return string.sub(field, 1, 5) == 'step:' and string.byte(field, 6) ~= 31 -- otherwise an error, turn or note
end

local function is_cursor(field)
  return field == 'cursor'
end

local function is_cancelled_note(field)
  return field == CANCELLED_NOTE
end

local function has(is_wanted, first, n)
  for f = first, first + 2 * n - 1, 2 do
    if is_wanted(argv[f]) then return true end
  end
  return false
end

local i = 3
while i <= #argv do
  local entry, key, n = argv[i], prefix .. argv[i + 1], tonumber(argv[i + 2])
  local task = redis.pcall('HMGET', key, 'sid', 'state', 'cancel')
  if task[1] == entry and task[2] == ACTIVE then
    if task[3] == entry and has(is_cancelled_note, i + 3, n) then -- it may clean up in place: see begin_clean_up
      -- Included only here, so that other steps do not pay for defining the part's functions.
--#include orphans
      redis.call('HDEL', key, 'expires_at')
      orphan_children(key)
    end
    -- A server at its memory limit rejects HSET as a script's first write, but accepts it after HDEL.
    if has(is_result, i + 3, n) then
      redis.call('HDEL', key, 'crashes', 'expires_at')
    else
      redis.call('HDEL', key, has(is_cursor, i + 3, n) and 'expires_at' or 'steps')
    end
    local last = i + 2 + 2 * n
    for first = i + 3, math.max(last, i + 3), 4000 do -- unpack has a limit
      redis.call('HSET', key, 'steps', '1', unpack(argv, first, math.min(first + 3999, last)))
    end
    if task[3] == entry and not is_cleaning_up(key) then cancelled[#cancelled + 1] = entry end
  elseif redis.call('EXISTS', key) == 1 then
    lost[#lost + 1] = entry
  elseif not redis.pcall('XPENDING', stream, group, entry, entry, 1)[1] then
    missing[#missing + 1] = entry
  end
  i = i + 3 + 2 * n
end
return { lost, missing, cancelled }
