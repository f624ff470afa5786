"""Who is charged when a worker is killed while its event loop is blocked."""

import pytest

from chronosd.ipc.board import BoardRow, RowState
from chronosd.supervisor.processes.blame import Block, Reason, blame_for_block

BLOCK_NS, NOW_NS = 100, 200
DEADLINES = {"early": 50, "during": 150, "also during": 160, "later": 300}


def row(name):
    fields = dict.fromkeys(BoardRow.__slots__, 0)
    own = {"queue": "q", "entry": name, "state": RowState.RUNNING, "deadline_ns": DEADLINES[name]}
    return BoardRow(**fields | own)


@pytest.mark.parametrize(
    ("running", "on_loop", "with_gil", "is_loop_free", "guilty", "suspects"),
    [
        (["during", "also during"], None, "during", False, {"during"}, set()),
        (["during", "later"], None, "later", False, set(), {"later"}),
        (["during", "later"], "during", None, True, {"during"}, set()),
        (["during", "later"], "during", "later", False, set(), {"during", "later"}),
        (["during"], None, None, False, {"during"}, set()),
        # The worker's memory could not be read.
        (["during", "later"], None, None, False, set(), {"during", "later"}),
        (["during", "later"], "during", None, False, set(), {"during"}),
        (["early", "during"], None, None, False, {"early"}, {"during"}),
    ],
)
def test_a_task_is_guilty_only_if_nothing_hindered_it(
    running, on_loop, with_gil, is_loop_free, guilty, suspects
):
    block = Block(BLOCK_NS, on_loop and row(on_loop), with_gil and row(with_gil), is_loop_free)
    found = blame_for_block(map(row, running), block, Reason.OVERRUN, NOW_NS)
    assert [{entry for _, entry in entries} for entries in found] == [guilty, suspects]
