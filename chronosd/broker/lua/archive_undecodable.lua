-- Purpose  Archives a stream entry that names no task, by storing its content as a new dead letter.
-- KEYS     1 stream (stream)  2 archived (zset, score = archived at, unix seconds)
-- ARGV     1 group  2 task key prefix  3 entry  4 id of the dead letter  5 its msg
--          then its follow-ups (see follow.lua)
-- Returns  'archived' | 'lost' (the entry was no longer pending, and nothing was changed)
--#include acknowledge
--#include archiving
--#include follow
local stream, archived, group, prefix = KEYS[1], KEYS[2], ARGV[1], ARGV[2]
local entry, id, msg = ARGV[3], ARGV[4], ARGV[5]
redis.call('ZCARD', archived) -- raises before the first write if the key is not a sorted set

if not acknowledge(stream, group, entry) then return 'lost' end
redis.call('HSET', prefix .. id, 'msg', msg)
archive(archived, prefix .. id, id)
follow(6, true)
return 'archived'
