-- Part of other scripts. Compares a task with the version that an operator saw; see admin/versions.py for the format.
-- KEYS 3 to 5 must be the sets retry, archived and completed.
local function version_of(key, id)
  local function score(k) return tonumber(redis.pcall('ZSCORE', KEYS[k], id)) end
  local archived_at, kept_until = score(4), score(5)
  if archived_at then return string.format('archived:%.3f', archived_at) end
  if kept_until then return string.format('completed:%.3f', kept_until) end
  local enqueued_ms = tonumber(redis.pcall('HGET', key, 'enqueued_at')) or 0
  return string.format('unfinished:%.3f:%.3f', enqueued_ms / 1000, score(3) or 0)
end

-- Whether the task's version does not begin with `seen`. An empty `seen` accepts every version.
local function is_stale(key, id, seen)
  return seen ~= '' and string.sub(version_of(key, id), 1, #seen) ~= seen
end
