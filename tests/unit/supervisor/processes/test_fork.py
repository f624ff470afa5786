"""What a child that reports through a pipe prints when it fails."""

import os
import select
from contextlib import closing

import pytest

from chronosd.supervisor.processes import fork
from chronosd.supervisor.selector import Selector
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration


def run_without_reader(run):
    """Calls ``run`` in a child once the other end of its pipe is closed; returns the exit code."""

    def wait_and_run(pipe):
        poller = select.poll()
        poller.register(pipe, select.POLLERR)
        assert poller.poll(60_000)
        return run(pipe)

    with closing(Selector()) as selector:
        child, pipe = fork.fork_with_pipe(wait_and_run, title="chronosd: test", selector=selector)
    os.close(pipe)
    return wait_until(child.reap, what="the end of the child").code


def test_a_child_whose_result_is_no_longer_read_ends_without_a_traceback(capfd):
    assert run_without_reader(lambda pipe: os.write(pipe, b"result")) == 1
    assert capfd.readouterr().err == ""


def test_any_other_error_of_such_a_child_is_printed(capfd):
    assert run_without_reader(lambda pipe: os.read(pipe, 1)) == 1
    assert capfd.readouterr().err.endswith("Bad file descriptor\n")
