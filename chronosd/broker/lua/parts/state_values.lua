-- Part of other scripts. The values of a task's hash field `state`, numbered as in chronosd.task.State and chronos-go.
local PENDING, ACTIVE, COMPLETED, RETRY, ARCHIVED, SCHEDULED = '1', '2', '3', '4', '5', '6'
