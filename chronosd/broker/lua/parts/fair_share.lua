-- Part of other scripts. Computes a worker's share of `count`, if each ready task goes to the least loaded worker.
-- siblings: for each other worker, its number of tasks minus this worker's, separated by spaces ('' = none)
-- ready: how many tasks may start (default: all waiting tasks); least: the minimum share
-- Returns  the share, and 1 if ready tasks are withheld for the siblings, else 0
local function fair_share(stream, group, count, siblings, ready, least)
  if siblings == '' or count < 1 then return count, 0 end
  -- Acknowledged entries are deleted, so all others are pending or ready.
  -- The count is too low if pending entries were trimmed.
  ready = ready or redis.call('XLEN', stream) - redis.call('XPENDING', stream, group)[1]
  local loads = { 0 }
  for load in string.gmatch(siblings, '%S+') do loads[#loads + 1] = tonumber(load) end
  table.sort(loads)
  local total, level = math.max(ready, 1), math.huge
  for i, load in ipairs(loads) do
    if load >= level then break end
    total = total + load
    level = total / i
  end
  local share = math.max(math.ceil(level), least or 0)
  if share >= count then return count, 0 end
  return share, ready > share and 1 or 0
end
