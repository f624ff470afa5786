-- Purpose  Reads which of the given tasks of a workflow have finished. Changes nothing.
-- KEYS     1 completed (zset)  2 archived (zset)
-- ARGV     1 task key prefix  2 id of the workflow  then the rest of each task's id
-- Returns  {the number of unfinished tasks, indexes (from 0) of the completed tasks, indexes of the archived tasks,
--          the index of the last unfinished task, or -1}
local prefix, root, ids, keys = ARGV[1], ARGV[2], {}, {}
for i = 3, #ARGV do
  ids[i - 2] = root .. ARGV[i]
  keys[i - 2] = prefix .. ids[i - 2]
end
local stored = redis.call('EXISTS', unpack(keys))
if stored == 0 then return { 0, {}, {}, -1 } end

local has_ended = {}
local function indexes_in(set)
  local found = {}
  for i, score in ipairs(redis.call('ZMSCORE', set, unpack(ids))) do
    if score then found[#found + 1], has_ended[i] = i - 1, true end
  end
  return found
end

local completed, archived = indexes_in(KEYS[1]), indexes_in(KEYS[2])
local unfinished = math.max(stored - #completed - #archived, 0)
local last = unfinished > 0 and #ids or 0
while last > 0 and (has_ended[last] or redis.call('EXISTS', keys[last]) == 0) do last = last - 1 end
return { unfinished, completed, archived, last - 1 }
