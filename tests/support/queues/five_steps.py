"""A chain with a group in its middle, whose results tell whether everything ran in order."""

from collections.abc import Sequence

from chronosd import Chain, Group

HANDLERS = """
    from __future__ import annotations
    import asyncio
    import random
    from chronosd import Task
    from tests.support.apps.ledger import Ledger

    ledger = Ledger.of_environment()


    async def work(task: Task[dict]) -> None:
        await asyncio.sleep(random.uniform(0, 0.03))


    async def first(task: Task[dict]) -> int:
        with ledger.run(task.id, task.attempt):
            await work(task)
            return task.args["chain"] * 100


    async def add_one(task: Task[dict]) -> int:
        with ledger.run(task.id, task.attempt):
            await work(task)
            return task.prev_result(int) + 1


    def member(task: Task[dict]) -> list[int]:
        with ledger.run(task.id, task.attempt):
            return [task.prev_result(int), task.args["member"]]


    async def merge(task: Task[dict]) -> int:
        with ledger.run(task.id, task.attempt):
            await work(task)
            results = task.group_results(list[int])
            before = results[0][0]
            if results != [[before, number] for number in range(4)]:
                raise RuntimeError(f"not in order: {results}")
            return before + 1


    async def last(task: Task[dict]) -> None:
        with ledger.run(task.id, task.attempt):
            await work(task)
            ledger.write("value", task.id, task.attempt, str(task.prev_result(int)))
"""


KINDS = {name: f"handlers:{name}" for name in ("first", "add_one", "member", "merge", "last")}

PARTS = ("0", "1", *(f"2:m{number}" for number in range(4)), "2:cb", "3", "4")
"""The suffixes that follow the chain's id in the ids of its tasks."""


def five_steps(chain: int, queues: Sequence[str] = ("default", "default", "members")) -> Chain:
    """Builds the chain. Its last task writes ``100 * chain + 3`` to the ledger, as ``value``.

    Args:
        queues: the queues for the tasks before the group, for those after it, and for the group.
    """
    before, after, members = queues
    group = Group()
    for number in range(4):
        group.add("member", {"member": number}, queue=members)
    group.on_complete("merge", queue=members)
    begin = Chain().then("first", {"chain": chain}, queue=before).then("add_one", queue=before)
    return begin.then_group(group).then("add_one", queue=after).then("last", queue=after)
