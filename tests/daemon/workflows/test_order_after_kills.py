"""An outcome and its turn are stored together, so no kill changes the order in which branches end."""

from itertools import count

from tests.support.waiting import LONG_S

CONFIG = {
    "handlers": ["tests.support.faults.dying_branches"],
    "workers": 1,
    "forward_interval": "20ms",
    "retry": {"base": "10ms", "cap": "20ms"},
}
BRANCHES = 7


def test_a_kill_after_any_write_keeps_the_order_of_branches(daemon, client):
    running = daemon(config=CONFIG).start()
    for last_write in count(1):
        task = client.enqueue("dying:branches", {"last_write": last_write}, max_retry=1, retention="1h")
        client.signal(task, "go")
        final = client.result(task, timeout=LONG_S)
        entries = [entry for entry in running.ledger.entries() if entry.id == task.id]
        orders = [entry.note.split() for entry in entries if entry.what == "order"]
        assert len(final) == BRANCHES
        assert orders == [final[: len(order)] for order in orders], f"killed after write {last_write}"
        if not any(entry.what == "death" for entry in entries):
            break
    assert last_write > BRANCHES
