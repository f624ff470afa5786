"""The recording clients that are the default in Django's tests. Each test and class begins with new ones.

A daemon would run a test's tasks on the real database.
"""

import unittest
from functools import cache, wraps
from typing import Any

from chronosd.functions.default_client import ClientPair, default_config_file
from chronosd.testing import RecordingClient


@cache
def recording_clients() -> ClientPair:
    """Returns the recording clients of the running test."""
    _reset_between_test_cases()
    file = default_config_file()
    return ClientPair.of(RecordingClient.from_config(file) if file else RecordingClient())


def reset() -> None:
    """Forgets the recorded tasks. The pytest plugin calls it between tests and classes."""
    recording_clients.cache_clear()


@cache
def _reset_between_test_cases() -> None:
    """Wraps two methods of unittest, because Django's runner has no hook between tests or classes."""
    run, clean_up = unittest.TestCase.run, vars(unittest.TestCase)["doClassCleanups"].__func__

    @wraps(run)
    def reset_and_run(*args: Any, **kwargs: Any) -> Any:
        reset()
        return run(*args, **kwargs)

    @wraps(clean_up)
    def clean_up_and_reset(cls: type[unittest.TestCase]) -> None:
        clean_up(cls)
        reset()

    unittest.TestCase.run = reset_and_run  # type: ignore[method-assign]
    unittest.TestCase.doClassCleanups = classmethod(clean_up_and_reset)  # type: ignore[method-assign,assignment]
