-- Purpose  Reads what Redis knows of whether a queue is ordered.
-- KEYS     1 flow (hash: see index)  2 stream (stream)
-- Returns  the queue's limits per key or kind (JSON); without limits, '' if a worker has fetched from the queue, because
--          a daemon stores its limits before that; otherwise nil
local limits = redis.call('HGET', KEYS[1], 'limits')
if limits then return limits end
for _, group in ipairs(redis.pcall('XINFO', 'GROUPS', KEYS[2])) do -- without the stream, the error has no items
  local consumers, last_delivered_id = group[4], group[8]
  if consumers > 0 or last_delivered_id ~= '0-0' then return '' end
end
return nil
