-- Purpose  Finds the tasks that a purge keeps, because they are under way: see under_way.lua.
-- KEYS     1 stream (stream), which only selects the node
-- ARGV     1 task key prefix  2 the state that the tasks must have  3.. their ids
-- Returns  the ids of those that are under way
--#include under_way
local prefix, state, found = ARGV[1], ARGV[2], {}
for i = 3, #ARGV do
  local id = ARGV[i]
  local task = redis.pcall('HMGET', prefix .. id, 'state', 'steps')
  if task[1] == state and is_under_way(prefix .. id, id, task[2]) then found[#found + 1] = id end
end
return found
