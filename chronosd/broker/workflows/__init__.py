"""A chain or group as a whole, and the tasks that wait for one or for a signal.

A workflow runs by its messages alone (``tasks/workflow``), so chronos-go and earlier versions can run it.
They would not update a stored state. Its record therefore holds only its shape, which names the key of every
task, and the state is read from those keys. Scripts add notes on what a missing task cannot tell::

    record              the shape, and the ids that mark a workflow as having a record
    reader              finds a record, and reads its tasks, notes and result
    status_from_record  derives the state of the workflow and of each task from those facts
    status              the public values that describe a workflow
    search              finds the tasks of a workflow that has no record
    status_from_search  derives its state from them
    operations          shows or cancels a workflow, with or without a record
    waiting             wakes a task when its child has ended, or a signal has arrived
    journal             notes a task's calls and children in their order, and since when it waits
    orphans             cancels a child whose parent has ended or restarted
    decisions           tells which dead letters a rerun must leave alone
    checks              the schedule on which daemons check records
    failed_members      reports dead letters to groups with ``allow_failures``

The scripts' side is in ``lua/parts/workflow_record.lua`` and ``lua/parts/children.lua``.
"""
