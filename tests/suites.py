"""Selects the tests of a run, and reports in its last line what it has left out.

Without arguments pytest runs the core suite, and collects only its files; ``--costly`` does the same for the
costly suite. ``--all`` or a path selects everything. Tests get these markers here, for ``-m``:

``needs``   tests that need more than the extra ``test``: see ``needs.py``
``gate``    the default of ``.ci/run``: tests that are not marked ``slow``, and ``slow(in_gate=True)``
``quick``   unit tests that are not slow, start no process, open no connection and need nothing more
``core``    the tests in `CORE`, except those in `COSTLY` and ``tests/unit/docs``
``costly``  the tests in `COSTLY`
``once``    costly tests outside ``tests/daemon``: the default of ``.ci/run`` runs them on one Python

Both suites contain only tests of the gate that need nothing more, and only quick unit tests. The tests
that ``left_to_slow.toml`` lists get the marker ``slow``; that file states its rules.
"""

import tomllib
from pathlib import Path
from typing import Any

import pytest

from tests.needs import NEEDS, is_missing

CORE = (
    "tests/broker/broker/tasks/",
    "tests/broker/broker/test_",
    "tests/broker/client/outbox/",
    "tests/broker/client/test_results.py",
    "tests/broker/client/waits/",
    "tests/broker/worker/",
    "tests/daemon/commands/test_cli.py::test_the_demo_accounts_for_every_task",
    "tests/daemon/examples/test_manual.py::test_the_project_in_readme_greets",
    "tests/daemon/in_process/test_worker.py",
    "tests/daemon/recovery/test_killed_daemon.py",
    "tests/daemon/recovery/test_killed_workers.py",
    "tests/daemon/reload/test_reload_settings.py",
    "tests/daemon/reload/test_reload_signals.py",
    "tests/daemon/supervisor/test_stop.py",
    "tests/daemon/supervisor/test_supervisor_process.py",
    "tests/daemon/workflows/test_workflows.py",
    "tests/unit/",
)
"""Prefixes of test ids. Keep the core suite small: it is the first thing that a contributor runs."""

COSTLY = (
    "tests/broker/broker/admin/",
    "tests/broker/broker/tasks/test_follow_ups.py",
    "tests/broker/broker/tasks/test_index.py",
    "tests/broker/broker/tasks/test_once.py",
    "tests/broker/broker/tasks/test_one_place.py",
    "tests/broker/broker/tasks/test_order_of_keys.py",
    "tests/broker/broker/tasks/test_single_form.py",
    "tests/broker/broker/workflows/",
    "tests/broker/client/test_client.py",
    "tests/broker/client/test_notifier.py",
    "tests/broker/client/workflows/",
    "tests/broker/contrib/",
    "tests/broker/supervisor/",
    "tests/daemon/scheduling/test_schedules.py",
    "tests/daemon/streaming/test_streams.py",
    "tests/daemon/workflows/test_random_handlers.py::test_a_daemon_agrees_with_blocking_waits",
    "tests/unit/cli/test_manual.py",
    "tests/unit/config/test_command_line.py",
    "tests/unit/config/test_cron.py",
    "tests/unit/config/test_every_key.py",
    "tests/unit/config/test_long_texts.py",
    "tests/unit/config/test_syntax.py",
    "tests/unit/contrib/",
    "tests/unit/handlers/durable/test_parking.py",
    "tests/unit/handlers/durable/test_stored_http.py",
    "tests/unit/harness/",
    "tests/unit/testing/",
    "tests/unit/values/test_payload.py",
    "tests/unit/values/test_plain_types.py",
    "tests/unit/values/test_values_property.py",
    "tests/unit/web/console/",
    "tests/unit/worker/auto/test_memory_budget.py",
    "tests/unit/worker/test_pick.py",
)
"""Prefixes of tests that the gate runs on the oldest Python and Redis, but that are too costly for `CORE`."""

LEFT_TO_SLOW = tomllib.loads(Path(__file__).with_name("left_to_slow.toml").read_text("utf-8"))
"""The rules that take tests out of the gate, keyed by the path of a test file below ``tests``."""

_INCLUDED = {"core": CORE, "costly": COSTLY}
_EXCLUDED = {"core": (*COSTLY, "tests/unit/docs/"), "costly": ()}
_LAST_LINE = pytest.StashKey[str]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--all", action="store_true", help="run all tests instead of the core suite")
    parser.addoption(
        "--costly", action="store_true", help="without paths: run the costly suite, not the core"
    )
    parser.addoption(
        "--leave-nothing-out", action="store_true", help="like --all, even where what a test needs is missing"
    )


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "slow(in_gate=False): takes 3 CPU seconds or more")
    for name in ("needs", "gate", "quick", "core", "costly", "once"):
        config.addinivalue_line("markers", f"{name}: set by tests/suites.py")
    for name in NEEDS:
        config.addinivalue_line("markers", f"{name}: is left out where there is no {name}")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    return None if _is_collected(config, collection_path) else True  # False would override --ignore


def pytest_itemcollected(item: pytest.Item) -> None:
    if _is_left_to_slow(item.nodeid):
        item.add_marker("slow")
    slow = item.get_closest_marker("slow")
    needs = bool(_needs(item))
    gate = slow is None or slow.kwargs.get("in_gate", False)
    is_unit = item.nodeid.startswith("tests/unit/") and not item.get_closest_marker("integration")
    quick = is_unit and not slow and not needs
    is_eligible = quick if item.nodeid.startswith("tests/unit/") else gate and not needs
    suites = {suite: is_eligible and _is_listed(suite, item.nodeid) for suite in _INCLUDED}
    once = suites["costly"] and not item.nodeid.startswith("tests/daemon/")
    for name, applies in {"needs": needs, "gate": gate, "quick": quick, "once": once, **suites}.items():
        if applies:
            item.add_marker(name)


@pytest.hookimpl(optionalhook=True)
def pytest_configure_node(node: Any) -> None:
    """Decides for the processes of xdist, which must all collect the same tests."""
    is_irrelevant = node.config.getoption("--leave-nothing-out") or _suite(node.config)
    node.workerinput["missing"] = [] if is_irrelevant else list(filter(is_missing, NEEDS))


@pytest.hookimpl(trylast=True)  # what -m and -k leave out is not ours to report
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if config.getoption("--leave-nothing-out"):
        return
    suite = _suite(config)
    left_out, line = _outside_suite(config, suite, items) if suite else _with_missing_needs(config, items)
    if left_out or suite:
        config.hook.pytest_deselected(items=[item for item in items if item in left_out])
        items[:] = [item for item in items if item not in left_out]
        config.stash[_LAST_LINE] = line
        if hasattr(config, "workeroutput"):
            config.workeroutput["last_line"] = line


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node: Any) -> None:
    if line := getattr(node, "workeroutput", {}).get("last_line"):
        node.config.stash[_LAST_LINE] = line


def pytest_unconfigure(config: pytest.Config) -> None:
    reporter = config.pluginmanager.get_plugin("terminalreporter")
    if reporter and _LAST_LINE in config.stash:
        reporter.write_line(config.stash[_LAST_LINE])


def _is_left_to_slow(test_id: str) -> bool:
    """Whether a rule of `LEFT_TO_SLOW` applies to the test."""
    path, _, test = test_id.removeprefix("tests/").partition("::")
    name, _, variant = test.partition("[")
    rules = LEFT_TO_SLOW.get(path, {})
    if kept := rules.get("variants", {}).get(name):
        return not any(text in variant for text in kept)
    return name in rules.get("covered", ())


def collected_files(config: pytest.Config) -> list[Path]:
    """The test files that a run without paths collects."""
    return [file for file in _test_files(config) if _is_collected(config, file)]


def _test_files(config: pytest.Config) -> list[Path]:
    folders = (config.rootpath / name for name in config.getini("testpaths"))
    return sorted(file for folder in folders for file in folder.rglob("test_*.py"))


def _suite(config: pytest.Config) -> str | None:
    """The suite to which the run is limited, if any."""
    has_paths = config.args_source is not pytest.Config.ArgsSource.TESTPATHS
    if has_paths or config.getoption("--all") or config.getoption("--leave-nothing-out"):
        return None
    return "costly" if config.getoption("--costly") else "core"


def _is_listed(suite: str, test_id: str) -> bool:
    return test_id.startswith(_INCLUDED[suite]) and not test_id.startswith(_EXCLUDED[suite])


def _is_collected(config: pytest.Config, path: Path) -> bool:
    """Whether the file or directory may contain a test of the run's suite."""
    suite = _suite(config)
    if suite is None:
        return True
    start = path.relative_to(config.rootpath).as_posix() + ("/" if path.is_dir() else "")
    return _is_listed(suite, start) or any(prefix.startswith(start) for prefix in _INCLUDED[suite])


def _needs(item: pytest.Item) -> set[str]:
    return {marker.name for marker in item.iter_markers()} & NEEDS.keys()


def _outside_suite(
    config: pytest.Config, suite: str, items: list[pytest.Item]
) -> tuple[set[pytest.Item], str]:
    left_out = {item for item in items if not item.get_closest_marker(suite)}
    ignored = sum(not _is_collected(config, file) for file in _test_files(config))
    rest = "1 test file" if ignored == 1 else f"{ignored} test files"
    if left_out:
        rest += " and 1 more test" if len(left_out) == 1 else f" and {len(left_out)} more tests"
    return left_out, f"not run: {rest} outside the {suite} suite; --all runs all that this machine supports"


def _with_missing_needs(config: pytest.Config, items: list[pytest.Item]) -> tuple[set[pytest.Item], str]:
    needed = {name for item in items for name in _needs(item)}
    decided = getattr(config, "workerinput", None)
    missing = needed.intersection(decided["missing"] if decided else filter(is_missing, needed))
    left_out = {item for item in items if _needs(item) & missing}
    tests = "1 test that needs" if len(left_out) == 1 else f"{len(left_out)} tests that need"
    return left_out, f"not run: {tests} {', '.join(sorted(missing))}; .ci/run full runs all"
