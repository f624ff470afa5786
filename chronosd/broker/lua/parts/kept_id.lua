-- Part of other scripts. Keeps the id of a task with `reuse_id=False` in use until its retention ends, if its result is
-- deleted earlier. `prefix` is the task key prefix.
local function kept_id_key(prefix, id)
  return string.sub(prefix, 1, -3) .. 'used:' .. id
end

local function is_id_kept(prefix, id)
  return redis.call('EXISTS', kept_id_key(prefix, id)) == 1
end

-- `expiry` is in unix seconds.
local function keep_id(prefix, id, expiry)
  redis.call('SET', kept_id_key(prefix, id), 1, 'PXAT', string.format('%d', math.ceil(expiry * 1000)))
end
