"""The value of ``handlers:`` in a test's chronos.yaml.

It is kept apart from the handlers in ``jobs.py``, which only workers import.
"""

_NAMES = ("count", "sync", "block", "die", "noop", "wrong")

KINDS = {name: f"tests.support.apps.jobs:{name}" for name in _NAMES}
