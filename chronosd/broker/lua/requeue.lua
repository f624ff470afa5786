-- Purpose  Requeues delivered tasks, so that they are ready again at once, without using up a retry. In an indexed
--          queue, a task without an attempt to record keeps its rank within its key.
-- KEYS     1 stream (stream)  2 archived (zset, score = archived at, unix seconds)
-- ARGV     1 group  2 task key prefix
--          then per task: entry, id, '1' to count the requeue in the hash, else '', the attempt to record (JSON,
--          '' = none), and its follow-ups for a cancellation (see follow.lua)
-- Returns  {lost entries, cancelled entries, {}}, like the first three values of retry.lua. Lost entries were no longer
--          pending, and their tasks are unchanged. Cancelled tasks have ended instead (see ending.lua). The list of
--          expired tasks is empty, because the next fetch detects an expiry.
--#include acknowledge
--#include owns
--#include ending
--#include follow
--#include has_index
--#include ready
--#include write
local stream, archived, group, prefix = KEYS[1], KEYS[2], ARGV[1], ARGV[2]
local lost, cancelled = {}, {}

-- Records that a task's new entry stands for an earlier one, so that the index keeps its rank within its key.
local function keep_rank(key, entry)
  local new_entry, rank = unpack(redis.call('HMGET', key, 'entry', 'rank'))
  local first, latest = string.match(rank or '', '(%S+) (%S+)')
  if new_entry then redis.call('HSET', key, 'rank', (latest == entry and first or entry) .. ' ' .. new_entry) end
end

local i, is_indexed = 3, has_index(string.sub(prefix, 1, -3) .. 'flow')
while i <= #ARGV do
  local entry, id, is_counted = ARGV[i], ARGV[i + 1], ARGV[i + 2] == '1'
  local is_cancelled = false
  if not acknowledge(stream, group, entry) then
    lost[#lost + 1] = entry
  else
    local key = prefix .. id
    local mine = owns(stream, group, key, entry, false)
    is_cancelled = mine and end_if_cancelled(prefix, id, entry, archived)
    if is_cancelled then
      cancelled[#cancelled + 1] = entry
    elseif mine then
      if is_counted then redis.pcall('HINCRBY', key, 'returned', 1) end
      if ARGV[i + 3] ~= '' then add_attempt(key, ARGV[i + 3]) end
      ready(stream, id, prefix)
      if is_indexed and ARGV[i + 3] == '' then keep_rank(key, entry) end
    end
  end
  i = follow(i + 4, is_cancelled)
end
return { lost, cancelled, {} }
