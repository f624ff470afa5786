"""Lists the unfinished tasks of one key, such as a tenant's, in all states.

Pending tasks come from the index. The index omits scheduled tasks and retries, so their sets are scanned: a
second index would cost every task that has a key two more writes.
"""

from chronosd.broker.admin.facts import LONG_BYTES, ListedTask, describe_briefly
from chronosd.broker.admin.inspect import KeyAndKind, ListingRow, queue_names, read_page, row_in_set
from chronosd.broker.commands import BATCH, BATCH_BYTES, Operation, call, redis_command, send, send_all
from chronosd.broker.keys import Namespace, QueueKeys
from chronosd.task import SET_STATES, State

_STATES = (State.PENDING, State.ACTIVE, State.RETRY, State.SCHEDULED, State.PENDING, State.ACTIVE)
"""The order of the reads. The stream is read twice, because tasks enter and leave the sets during a scan."""


def unfinished(namespace: Namespace, key: str, queue_name: str | None) -> Operation[list[ListedTask]]:
    """Returns the unfinished tasks with a key, oldest first, in one queue or in all. Raises BrokerError."""
    # A second pass confirms an empty result: a task's successor may have entered a queue after it was read.
    for _ in range(2):
        if found := (yield from _read_queues(namespace, key, queue_name)):
            break
    return sorted(found, key=lambda task: task.enqueued_at or 0)


def _read_queues(namespace: Namespace, key: str, queue_name: str | None) -> Operation[list[ListedTask]]:
    names = (yield from queue_names(namespace)) if queue_name is None else [queue_name]
    queues = [namespace.queue(name) for name in names]
    # A task with a key enables its queue's index, which lasts while the queue has an unfinished task.
    indexed: list[bool] = yield from send_all([redis_command("EXISTS", queue.flow) for queue in queues])
    found: dict[tuple[str, str], ListedTask] = {}
    for queue, has_index in zip(queues, indexed, strict=True):
        for state in _STATES if has_index else ():
            for row in (yield from (_scan_set if state in SET_STATES else _read_stream)(queue, state, key)):
                task = yield from describe_briefly(queue, *row)
                found[task.queue, task.id] = task
    return [*found.values()]


def _scan_set(queue: QueueKeys, state: State, key: str) -> Operation[list[ListingRow]]:
    found: list[ListingRow] = []
    cursor = b"0"
    while True:
        args = [cursor, key, queue.task_prefix, BATCH_BYTES, LONG_BYTES]
        cursor, rows = yield from send(call("list_of_key", (queue.set_of(state),), args, list))
        found += [row_in_set(queue, state, row) for row in rows]
        if cursor == b"0":
            return found


def _read_stream(queue: QueueKeys, state: State, key: str) -> Operation[list[ListingRow]]:
    found: list[ListingRow] = []
    after = ""
    while True:
        page = yield from send(read_page(queue, state, after, BATCH, brief=True, only=KeyAndKind(key)))
        found += [row for row in page.rows if row[0].key == key]  # the server filters only pending tasks
        if page.is_last:
            return found
        after = page.end or page.rows[-1][0].entry
