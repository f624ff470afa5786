-- Part of other scripts. Reads flat lists of names and values, such as an entry's fields or a reply of XINFO.

-- Returns the value for a name; nil if it is missing. If a name repeats, the last value counts, as in take.lua.
local function value_of(list, name)
  for i = #list - 1, 1, -2 do
    if list[i] == name then return list[i + 1] end
  end
  return nil
end

-- Returns a consumer group's item of XINFO GROUPS; nil if the group or the stream does not exist.
local function facts_of_group(stream, group)
  for _, facts in ipairs(redis.pcall('XINFO', 'GROUPS', stream)) do
    if value_of(facts, 'name') == group then return facts end
  end
  return nil
end
