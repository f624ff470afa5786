"""A pytest plugin that makes Celery's integration tests use a separate worker: see `celery_suite`."""

import json
import sys
from contextlib import nullcontext
from pathlib import Path

import pytest
from celery import current_app
from celery.contrib.testing import worker
from celery.exceptions import ChordError
from celery.result import AsyncResult
from celery.utils.nodenames import default_nodename

from tests.support.waiting import wait_until

PART = json.loads(Path("part.json").read_text())
LONGEST = "test_chord::test_disabling_flag_allow_error_cb_on_chord_header"
"""The test that gets a part of its own, because it waits for more than two minutes."""


def pytest_configure():
    worker.start_worker = lambda *_, **__: nullcontext()
    AsyncResult.get = _without_race(AsyncResult.get)


def _without_race(get):
    """Wraps ``AsyncResult.get`` to remove a race that makes Celery's tests of failing chords flaky.

    `get` raises the error of a failed header task. If the whole chord fails after `get` has read the header
    but before it reads the body, it raises the body's ChordError instead, on any worker. The wrapper then
    calls it again, which rereads the header.
    """

    def wrapper(*args, **kwargs):
        try:
            return get(*args, **kwargs)
        except ChordError:
            return get(*args, **kwargs)

    return wrapper


def pytest_collection_finish():
    """Adapts Celery's tests of `inspect` to a worker in another process.

    They expect their own process to be the node, and give a task only one second to start.
    """
    module = sys.modules["t.integration.test_inspect"]
    module.NODENAME = default_nodename(None)
    module.sleep = lambda _: wait_until(lambda: any(current_app.control.inspect().active().values()))


def _name(node_id):
    return node_id.partition("::")[2]


def pytest_collection_modifyitems(items):
    """Keeps only this part's share of the tests.

    A name in ``left_out`` excludes all parametrizations of that test.
    """
    left_out = set(PART["left_out"])
    names = {item: _name(item.nodeid).partition("[")[0] for item in items}
    if unknown := {*left_out, LONGEST} - set(names.values()):
        raise pytest.UsageError(f"not among Celery's tests: {sorted(unknown)}")
    others = [item for item in items if names[item] not in {*left_out, LONGEST}]
    shares = [others[index :: PART["count"] - 1] for index in range(PART["count"] - 1)]
    shares.append([item for item in items if names[item] == LONGEST])
    # The tests of `inspect` go first, because others leave delayed tasks behind.
    items[:] = sorted(shares[PART["index"]], key=lambda item: not names[item].startswith("test_Inspect"))


def pytest_terminal_summary(terminalreporter):
    outcomes = {
        _name(report.nodeid): outcome
        for outcome in ("passed", "skipped", "xfailed", "xpassed", "failed", "error")  # the later one counts
        for report in terminalreporter.stats.get(outcome, ())
    }
    Path("outcomes.json").write_text(json.dumps(outcomes))
