"""Steps that raise, and what a handler sees of their errors in each attempt."""

from collections import Counter

from chronosd.handlers.outcome import Postponed, Succeeded
from tests.support.rigs.attempts import Attempts


class Declined(Exception):
    def __init__(self, card, *, amount):
        super().__init__(f"card {card} was declined")
        self.amount = amount


class Service:
    """A fake service. ``Service(pay=2)`` fails the operation ``pay`` twice, and then lets it succeed."""

    def __init__(self, **failures):
        self.failures, self.calls = Counter(failures), []

    def __call__(self, name):
        self.calls.append(name)
        if self.calls.count(name) <= self.failures[name]:
            raise Declined(name, amount=1)

    def step(self, task, name):
        return task.step(name, self, name)


def raising(error):
    def func():
        raise error

    return func


def seen_in_attempts(func, use=lambda error: error):
    """Runs a handler that catches the error of the step ``func``, and then sleeps.

    Returns ``use(error)`` for each attempt, and how often ``func`` was called.
    """
    seen, calls = [], []

    def counted():
        calls.append(1)
        func()

    def handler(task):
        try:
            task.step("fails", counted)
        except Exception as error:
            seen.append(use(error))
        task.sleep("nap", 1)

    attempts = Attempts(handler)
    while isinstance(outcome := attempts.until_awake(), Postponed):
        assert not outcome.charge
    assert outcome == Succeeded()
    return seen, len(calls)
