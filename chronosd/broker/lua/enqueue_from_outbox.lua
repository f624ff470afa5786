-- Purpose  Stores tasks from the outbox of an application's database, each only once. The application sends such a task
--          after its commit, and a relay resends it until its row is deleted; the receipt identifies a repeat. A task
--          from a form of the console, which a user may submit twice, is stored in the same way.
-- KEYS     1 stream (stream)  2 scheduled  3 retry  4 archived  5 completed (zsets)
-- ARGV     1 task key prefix  2 milliseconds for which receipts are kept  3 the queue's key `flow`
--          then per task: its arguments in the long form of enqueue.lua, and the key of its receipt
-- Returns  three values per task, as in the long form of enqueue.lua; the word is 'sent' if the task was stored before
-- Note     A receipt is '1' for a task that was stored, 'sent  id' for a call that was merged into the debounced task
--          `id`, 'sent withdrawn ' for a task that was cancelled before it was sent, and 'word state holder' for a
--          rejected task. A rejection is final, as it is for enqueue: the task is not stored later, when the
--          conflicting task has ended.
--#include store_with_options
local out, found = {}, nil

for i = 4, #ARGV, 9 do
  local receipt, n = ARGV[i + 8], #out
  local earlier = redis.pcall('GET', receipt)
  local word, holder, state
  if earlier then
    word, state, holder = string.match(tostring(earlier), '^(%a+) (%S*) (.*)$')
    found = receipt
  else
    word, holder, state = store_with_options(i, ARGV[1], ARGV[3], true)
    local is_refused = word == 'conflict' or word == 'duplicate'
    local stored = holder == '' and '1' or 'sent  ' .. holder
    redis.call('SET', receipt, is_refused and word .. ' ' .. (state or '') .. ' ' .. holder or stored, 'PX', ARGV[2])
  end
  out[n + 1], out[n + 2], out[n + 3] = word or 'sent', holder or '', state or ''
end
-- WAIT and WAITAOF confirm only the writes up to the last write of their own connection. This write makes them also
-- confirm the tasks that another connection has stored.
if found then redis.call('PEXPIRE', found, ARGV[2]) end
return out
