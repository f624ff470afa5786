-- Part of other scripts. Reads the notes of a cancelled task: see handlers/durable/clean_up.py.
local ASLEEP_NOTE, CANCELLED_NOTE, EMPTY_NOTE = 'step:\31!asleep', 'step:\31!cancelled', '{}\n'
local COMPENSATED_NOTE = 'step:\31!compensated' -- see tasks/steps.py
local IN_WAIT = '0-0' -- the field `cancel` of a task that was cancelled in a wait; no run has this entry

-- Whether the task has begun no new work since its last sleep, or is in a step that has a clean-up.
local function is_in_wait(key)
  return (redis.call('HGET', key, ASLEEP_NOTE) or EMPTY_NOTE) ~= EMPTY_NOTE
end

-- Whether a cancellation has to run the task's handler for a clean-up. This stays true until the task has ended.
local function has_clean_up(key)
  local note = redis.pcall('HGET', key, ASLEEP_NOTE)
  return type(note) == 'string' and string.find(note, '^{"cleans_up":true') ~= nil
end

-- Whether a clean-up has begun a step, which may have undone earlier steps. `note` is the value of CANCELLED_NOTE.
local function has_cleaned_up(note)
  return note and note ~= EMPTY_NOTE
end

-- Whether a dead letter's clean-up has failed, so that a rerun continues the clean-up. `cancel` and `note` are the
-- values of the task's fields `cancel` and CANCELLED_NOTE.
local function has_failed_clean_up(key, cancel, note)
  return note and not cancel and has_clean_up(key)
end

-- Whether the task was cancelled, and runs only to clean up.
local function is_cleaning_up(key)
  return has_clean_up(key) and redis.call('HEXISTS', key, CANCELLED_NOTE) == 1
end
