-- Purpose  Skips the past occurrences of a paused schedule, as a daemon does if it runs during the pause.
-- KEYS     1 held (string)  2 last (string: the high-water mark, unix seconds)
-- ARGV     1 the newest occurrence up to now, in unix seconds
-- Returns  nothing
local held, last, occurrence = KEYS[1], KEYS[2], ARGV[1]
local mark = tonumber(redis.call('GET', last))
if mark and mark < tonumber(occurrence) and redis.call('EXISTS', held) == 1 then
  redis.call('DEL', last) -- first, so that a server at its memory limit accepts SET
  redis.call('SET', last, occurrence)
end
