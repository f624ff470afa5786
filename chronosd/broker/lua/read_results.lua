-- Purpose  Reads the stored results or messages of a workflow's last tasks, as many as fit into one reply.
-- KEYS     1 the workflow's hash in this queue
-- ARGV     1 task key prefix  2 the workflow's id  3 budget (bytes after which the script stops)
--          then per task: its id without the workflow's, and '1' to read the note of its result instead of its message
-- Returns  for each task that fits, and at least the first: the note or the message, or nil if it is gone
local notes, prefix, left, found = KEYS[1], ARGV[1] .. ARGV[2], tonumber(ARGV[3]), {}
for i = 4, #ARGV, 2 do
  local stored
  if ARGV[i + 1] == '1' then
    stored = redis.call('HGET', notes, 'result ' .. ARGV[i])
  else
    stored = redis.call('HGET', prefix .. ARGV[i], 'msg')
  end
  found[#found + 1] = stored
  left = left - (stored and #stored or 0)
  if left <= 0 then break end
end
return found
