"""Runs one pass of a maintenance loop, and shows what Redis has answered."""

from chronosd.broker.tasks.decide import Policy

POLICY = Policy(3, lambda _kind, _retried: 1.0)


def run_pass(runner, work):
    """Returns the result of the pass, and the replies to all its commands."""
    steps, replies, seen = work.run_once(), None, []
    while True:
        try:
            commands = steps.send(replies)
        except StopIteration as end:
            return end.value, seen
        replies = runner.run_many(commands) if commands else []
        seen += replies
