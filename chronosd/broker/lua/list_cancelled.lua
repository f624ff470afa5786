-- Purpose  Lists a page of the running tasks that were cancelled, and deletes the marks of runs that have ended.
-- KEYS     1 stream (stream)  2 cancelled (zset, see mark_cancelled.lua)
-- ARGV     1 group  2 cursor: '0', or the cursor from the previous page  3 about how many marks to scan
-- Returns  {cursor of the next page ('0' = this was the last page), a flat list with four values per task: entry,
--          consumer, '1' if the worker may be killed to stop the task, id}
-- Note     A full scan returns every mark that exists throughout the scan, and may return a mark twice.
local stream, marks, group = KEYS[1], KEYS[2], ARGV[1]
local page = redis.call('ZSCAN', marks, ARGV[2], 'COUNT', ARGV[3])
local found, rows, n = page[2], {}, 0

for i = 1, #found, 2 do
  local entry, force, id = string.match(found[i], '^(%S+) (%d) (.*)$')
  local owner = entry and redis.pcall('XPENDING', stream, group, entry, entry, 1)
  if owner and not owner.err and owner[1] then
    rows[n + 1], rows[n + 2], rows[n + 3], rows[n + 4] = entry, owner[1][2], force, id
    n = n + 4
  else
    redis.call('ZREM', marks, found[i])
  end
end
return { page[1], rows }
