-- Part of other scripts. Sets an adapter's start mark (see tasks/adapted.py), and any further fields and values.
local function set_start_mark(key, mark, ...)
  -- A server at its memory limit rejects HSET as a script's first write, but accepts it after HDEL.
  redis.call('HDEL', key, 'started_by')
  redis.call('HSET', key, 'started_by', mark, ...)
end
