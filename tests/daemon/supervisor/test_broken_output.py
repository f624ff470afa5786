"""A task's ``print`` does not fail when the daemon's output cannot be written."""

import sys

import pytest

from tests.support.waiting import LONG_S

HANDLERS = """
    import sys

    def mail(task):
        print("sent")
        print("sent", file=sys.stderr)
        sys.stdout.buffer.write(b"x" * 100_000)
        sys.stdout.flush()
        return task.attempt
"""
LAUNCH = """
import os, sys
{}
os.dup2(fd, 1)
os.dup2(fd, 2)
os.execv(sys.executable, [sys.executable, "-m", "chronosd", *sys.argv[1:]])
"""
NO_READER = "reader, fd = os.pipe(); os.close(reader)"
FULL_DISK = "fd = os.open('/dev/full', os.O_WRONLY)"


@pytest.mark.parametrize(
    ("output", "unbuffered", "args"),
    [(NO_READER, None, []), (FULL_DISK, "1", []), (NO_READER, None, ["--in-process"])],
    ids=["no-reader", "full-disk", "in-process"],
)
def test_a_task_that_prints_runs_once(daemon, client, output, unbuffered, args):
    kinds = {"handlers": {"mail": "handlers:mail"}}
    one = daemon(handlers=HANDLERS, config=kinds, env={"PYTHONUNBUFFERED": unbuffered}, args=args)
    one.start(launcher=[sys.executable, "-c", LAUNCH.format(output)])
    assert client.result(client.enqueue("mail", max_retry=0, retention="1h"), timeout=LONG_S) == 1
    assert one.stop() == 0
