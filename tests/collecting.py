"""Collects the tests quickly, and orders them so that the processes of xdist keep the processors busy."""

import contextlib
import gc
import importlib
import itertools
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import Phase, example, given, settings, strategies

from tests.suites import collected_files


@pytest.hookimpl(wrapper=True)
def pytest_collection(session: pytest.Session) -> Iterator[None]:
    """Pauses the garbage collector, and then exempts the collected tests and their modules from it.

    On a busy machine, a full collection of those objects would stall a test for longer than some timeouts.
    """
    _start_hypothesis()
    gc.disable()
    try:
        _compile_share(session.config)
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


@settings(phases=[Phase.explicit], database=None, deadline=None)
@given(strategies.none())
@example(None)
def _start_hypothesis(_value: None) -> None:
    """Hypothesis's first test looks for references to its random generator, and fails if they are frozen."""


def _compile_share(config: pytest.Config) -> None:
    """Imports this process's share of the test modules first; the other processes then find them cached.

    Rewriting assertions takes twice as long as the rest of the collection, and in a new checkout all
    processes would rewrite the same module at the same time.
    """
    worker = getattr(config, "workerinput", None)
    if worker is None or config.args_source is not pytest.Config.ArgsSource.TESTPATHS:
        return
    files = collected_files(config)
    for file in files[int(worker["workerid"].removeprefix("gw")) :: worker["workercount"]]:
        with contextlib.suppress(Exception):  # the collection imports it again, and reports the error
            importlib.import_module(".".join(file.relative_to(config.rootpath).with_suffix("").parts))


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Spreads the files of each subject evenly over the daemon tests, which stay first.

    The tests of some subjects, such as systemd, mostly wait, and should not all run at the same time.
    """
    if config.args_source is not pytest.Config.ArgsSource.TESTPATHS:
        return
    daemon = config.rootpath / "tests" / "daemon"
    files = sorted({item.path for item in items if item.path.is_relative_to(daemon)})
    place: dict[Path, float] = {}
    for _, group in itertools.groupby(files, key=lambda file: file.parent):
        subject = list(group)
        place |= {file: (index + 0.5) / len(subject) for index, file in enumerate(subject)}
    items.sort(key=lambda item: place.get(item.path, 1.0))
