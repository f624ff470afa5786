-- Purpose  Adds a daemon's report of counts to the history. A report counts only once, even if the call is resent.
-- KEYS     1 history (hash, see admin/history.py)
-- ARGV     1 seconds until the hash expires  2 the daemon's field  3 the report's time (unix time / 60)
--          then pairs: field, count; the field of a kind has several counts, separated by spaces
-- Returns  1, or 0 if this daemon has already added that report or a later one
local history, ttl_s, daemon, reported_at = KEYS[1], ARGV[1], ARGV[2], ARGV[3]

local function add_counts(field, counts)
  local stored, sums = string.gmatch(redis.call('HGET', history, field) or '', '%d+'), {}
  for count in string.gmatch(counts, '%d+') do sums[#sums + 1] = string.format('%.0f', count + (stored() or 0)) end
  for count in stored do sums[#sums + 1] = count end -- a later release may have more buckets
  redis.call('HSET', history, field, table.concat(sums, ' '))
end

if tonumber(redis.call('HGET', history, daemon) or 0) >= tonumber(reported_at) then return 0 end
redis.call('HSET', history, daemon, reported_at)
for i = 4, #ARGV, 2 do
  local field, counts = ARGV[i], ARGV[i + 1]
  if string.sub(field, 1, 5) == 'kind ' then
    add_counts(field, counts)
  else
    redis.call('HINCRBY', history, field, counts)
  end
end
redis.call('EXPIRE', history, ttl_s)
return 1
