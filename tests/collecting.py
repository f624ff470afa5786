"""Shortens the collection of tests, which every process of xdist does in full."""

from __future__ import annotations

import contextlib
import gc
import importlib
from collections.abc import Iterator

import pytest


@pytest.hookimpl(wrapper=True)
def pytest_collection(session: pytest.Session) -> Iterator[None]:
    """Collected tests stay alive to the end, so the garbage collector need never traverse them."""
    gc.disable()
    try:
        _compile_share(session.config)
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


def _compile_share(config: pytest.Config) -> None:
    """Imports this process's share of the test modules first; the other processes then find them cached.

    Rewriting assertions takes twice as long as the rest of the collection, and in a new checkout all
    processes would rewrite the same module at the same time.
    """
    worker = getattr(config, "workerinput", None)
    if worker is None or config.args_source is not pytest.Config.ArgsSource.TESTPATHS:
        return
    files = sorted((config.rootpath / "tests").rglob("test_*.py"))
    for file in files[int(worker["workerid"].removeprefix("gw")) :: worker["workercount"]]:
        with contextlib.suppress(Exception):  # the collection imports it again, and reports the error
            importlib.import_module(".".join(file.relative_to(config.rootpath).with_suffix("").parts))
