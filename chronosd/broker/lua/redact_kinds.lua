-- Purpose  Replaces the JSON of an entry of published kinds. The entry keeps its time, and thereby its rank.
-- KEYS     1 kinds (hash: see publish_kinds.lua)
-- ARGV     1 the field  2 the JSON that the caller has read  3 the new JSON
-- Returns  1, or 0 if the entry was deleted or changed meanwhile, and nothing was written
local kinds, field, old, new = KEYS[1], ARGV[1], ARGV[2], ARGV[3]

local at, json = string.match(redis.call('HGET', kinds, field) or '', '^([^ ]*) (.*)$')
if json ~= old then return 0 end
redis.call('HSET', kinds, field, at .. ' ' .. new)
return 1
