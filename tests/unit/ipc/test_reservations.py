"""The table of reservations. Its rows are locked per process, so other workers are real processes."""

import subprocess
import sys
from contextlib import ExitStack, closing

import pytest

from chronosd.ipc.reservations import Reservation, Reservations

pytestmark = pytest.mark.integration

WORKER = """
import sys
from pathlib import Path
from chronosd.ipc.reservations import Reservation, Reservations
table, size = Reservations(Path(sys.argv[1])), int(sys.argv[2])
print(len(table.take_abandoned()))
table.publish(Reservation(pending=size, kinds={size: 3}))
print(flush=True)
sys.stdin.read()
table.close()
"""


@pytest.fixture
def start(tmp_path):
    def start_worker(size):
        command = [sys.executable, "-c", WORKER, tmp_path, str(size)]
        worker = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        worker.abandoned = int(worker.stdout.readline())
        worker.stdout.readline()
        return worker

    with ExitStack() as stack:
        yield start_worker


def test_only_workers_that_are_alive_count(start, tmp_path):
    stopped, killed, _ = start(1), start(2), start(3)
    with closing(Reservations(tmp_path)) as table:
        assert [row.pending for row in table.others()] == [1, 2, 3]
        stopped.stdin.close()
        killed.kill()
        assert (stopped.wait(), killed.wait()) == (0, -9)
        assert table.others() == [Reservation(pending=3, kinds={3: 3})]


def test_a_killed_worker_is_reported_until_it_has_a_successor(start, tmp_path):
    killed = start(1)
    killed.kill()
    killed.wait()
    with closing(Reservations(tmp_path)) as importing:
        importing.publish(Reservation(pending=9))
    assert [start(2).abandoned, start(3).abandoned] == [1, 0]


def test_a_row_takes_as_many_kinds_as_fit(start, tmp_path):
    with closing(Reservations(tmp_path)) as table:
        table.publish(Reservation(kinds=dict.fromkeys(range(1, 100), 0)))
        start(7)
        assert [row.kinds for row in table.others()] == [{7: 3}]


@pytest.mark.parametrize("content", [b"\xff" * 1001, b"\x7f" * 200_000], ids=["short", "long"])
def test_a_damaged_or_unusable_file_has_no_other_workers(tmp_path, content):
    (tmp_path / "reservations").write_bytes(content)
    for runtime in (tmp_path, tmp_path / "missing"):
        with closing(Reservations(runtime)) as table:
            table.take_abandoned()
            table.publish(Reservation(pending=1))
            assert table.others() == []
