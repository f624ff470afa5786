-- Part of other scripts. Applies a workflow's plan, which has a line of options for each later task: see tasks/plan.py.
--#include clock
--#include rank

local function line_start(id) return '\n' .. string.sub(id, 37) .. ' ' end

local function set_options(key, id, json)
  local flow = cjson.decode(json)
  set_rank(key, flow, string.sub(key, 1, -#id - 3) .. 'flow')
  set_timeout(key, flow)
  local expires_at = flow.expires_at_ms or flow.expires_in_ms and now_ms + flow.expires_in_ms
  if expires_at then redis.call('HSET', key, 'expires_at', string.format('%d', expires_at)) end
end

-- Applies a newly stored task's line of the plan, and stores the later lines in its hash for its successors.
local function apply_plan(key, id, plan)
  if #id <= 36 then return end -- the task of on_dead_letter is not part of the workflow
  local _, last = string.find(plan, line_start(id), 1, true)
  if last then
    local rest = string.find(plan, '\n', last, true) or #plan + 1
    pcall(set_options, key, id, string.sub(plan, last + 1, rest - 1)) -- a damaged line must not stop the script
    plan = string.sub(plan, rest)
  end
  if plan ~= '' then redis.call('HSET', key, 'plan', plan) end
end

-- Gives each member of a new group its own `line` of the plan and the `later` lines, but no lines of other members.
local function share_plan(plan, members)
  local at = 1
  for _, member in ipairs(members) do
    local start, first = line_start(member.id), at
    if string.sub(plan, at, at + #start - 1) == start then at = string.find(plan, '\n', at + 1, true) or #plan + 1 end
    member.line = string.sub(plan, first, at - 1)
  end
  local later = string.sub(plan, at)
  for _, member in ipairs(members) do member.later = later end
end
