"""The recording clients that are the default in Django's tests. Each test begins with new ones.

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
    _reset_before_each_test_case()
    file = default_config_file()
    return ClientPair.of(RecordingClient.from_config(file) if file else RecordingClient())


def reset() -> None:
    """Forgets the recorded tasks. The pytest plugin calls it before each test."""
    recording_clients.cache_clear()


@cache
def _reset_before_each_test_case() -> None:
    """Wraps unittest's ``run``, because Django's runner has no hook for the start of a test."""
    run = unittest.TestCase.run

    @wraps(run)
    def reset_and_run(*args: Any, **kwargs: Any) -> Any:
        reset()
        return run(*args, **kwargs)

    unittest.TestCase.run = reset_and_run  # type: ignore[method-assign]
