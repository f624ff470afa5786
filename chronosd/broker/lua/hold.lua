-- Purpose  Pauses or resumes a schedule that is declared in a file or in code. The script always writes, because a
--          confirmation needs a write.
-- KEYS     1 held (string)
-- ARGV     1 '1' to pause, '' to resume
-- Returns  1
redis.call('DEL', KEYS[1]) -- first, so that a server at its memory limit accepts SET
redis.call('SET', KEYS[1], 1)
if ARGV[1] == '' then redis.call('DEL', KEYS[1]) end
return 1
