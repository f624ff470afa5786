-- Part of other scripts. Finds the completed tasks that ended first. Their set is sorted by expiry, as in chronos-go,
-- so a task ended at its score minus its retention.
--#include clock
--#include retention

local MIN_SAMPLES, MAX_SAMPLES = 16, 64

local function completed_at_rank(set, prefix, rank)
  local id, expiry = unpack(redis.call('ZRANGE', set, rank, rank, 'WITHSCORES'))
  return { id = id, rank = rank, at = completed_at(prefix .. id, tonumber(expiry)) }
end

local function is_older(a, b)
  return a.at < b.at or a.at == b.at and a.rank < b.rank
end

-- Returns the ids of at least one and at most `wanted` old tasks. The set must have more than `wanted` tasks.
--
-- Samples divide the set into sections. The function takes the oldest quarter of the samples, each with the tasks that
-- follow it in its section, as long as they are no newer than that quarter. The newest tasks therefore stay, and at
-- most `wanted` + MAX_SAMPLES tasks are read. The choice is exact if all tasks have the same retention, or if every
-- task is a sample.
local function oldest_completed(set, prefix, wanted)
  local size = redis.call('ZCARD', set)
  local count = math.min(math.max(wanted, MIN_SAMPLES), MAX_SAMPLES, size)
  local samples, is_sample = {}, {}
  for i = 0, count - 1 do
    -- The ranks are pseudorandom, because fixed ranks would in time find only the tasks that they had spared.
    local first, after = math.floor(i * size / count), math.floor((i + 1) * size / count)
    local rank = i == 0 and 0 or first + tonumber(string.sub(redis.sha1hex(i .. ' ' .. now), 1, 7), 16) % (after - first)
    samples[i + 1], is_sample[rank] = completed_at_rank(set, prefix, rank), true
  end
  table.sort(samples, is_older)

  local ids, old = {}, count == size and wanted or math.floor(count / 4)
  for i = 1, old do
    local task = samples[i]
    while not is_older(samples[old], task) do
      ids[#ids + 1] = task.id
      if #ids == wanted then return ids end
      if task.rank + 1 == size or is_sample[task.rank + 1] then break end
      task = completed_at_rank(set, prefix, task.rank + 1)
    end
  end
  return ids
end
