-- Part of other scripts. Returns the rows that read_pending.lua describes, for the given entries.
--#include clean_up
--#include value_of
local function rows(stream, prefix, entries, budget)
  local out, n = {}, 0
  for _, entry in ipairs(entries) do
    local id, task = false, { false, false, false, false, false, false, false, false, false }
    local found = redis.call('XRANGE', stream, entry, entry)[1]
    if found then
      id = value_of(found[2], 'task_id') or ''
      if id == '' then task[1] = string.sub(table.concat(found[2], ' '), 1, 65536) end
    end
    if id and id ~= '' then
      local key = prefix .. id
      local length = redis.pcall('HSTRLEN', key, 'msg')
      if type(length) == 'number' then
        task = redis.call(
          'HMGET', key, length <= budget and 'msg' or 'state', 'state', 'sid', 'run', 'crashes', 'free_starts',
          'returned', 'cancel', 'traceparent'
        )
        if length <= budget then budget = budget - length else task[1] = length end
        if task[8] and has_clean_up(key) then task[8] = false end -- it has to run again, to clean up
      end
    end
    out[n + 1], out[n + 2] = entry, id
    for f = 1, 9 do out[n + 2 + f] = task[f] end
    n = n + 11
  end
  return out
end
