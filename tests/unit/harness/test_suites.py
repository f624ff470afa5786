"""Which tests a run selects, and what it reports, in a small project with this project's plugins."""

import shlex
import subprocess
import sys

import pytest

from tests.suites import CORE, COSTLY, LEFT_TO_SLOW
from tests.support.apps.application import run_python, write_files
from tests.support.daemons.daemon import ROOT
from tests.support.waiting import LONG_S

PROJECT = {
    "pytest.ini": """
        [pytest]
        testpaths = tests
        addopts = -p tests.suites -p tests.quick_guard -p tests.gate_report -p tests.cost_report
            -p tests.parts -p no:cacheprovider -q
        """,
    "tests/unit/test_a.py": """
        import os, pytest
        def test_quick(): pass
        @pytest.mark.integration
        def test_process(): os.system("true")
        """,
    "tests/broker/worker/test_b.py": "def test_core(): pass",
    "tests/daemon/chaos/test_c.py": "def test_other(): pass",
}
ADVICE = "--all runs all that this machine supports"


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Runs pytest, and returns the lines of its output."""
    write_files(tmp_path, PROJECT)
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    return lambda *words: run_python(tmp_path, "-m", "pytest", *words).splitlines()


@pytest.mark.integration
@pytest.mark.parametrize("processes", ["0", "1"])
def test_without_arguments_the_core_suite_runs_and_the_last_line_names_the_rest(run, tmp_path, processes):
    write_files(
        tmp_path, {"tests/broker/worker/test_d.py": "import pytest\n@pytest.mark.root\ndef test_d(): pass"}
    )
    *_, summary, last = run("-n", processes)
    assert summary.startswith("2 passed")
    assert last == f"not run: 1 test file and 2 more tests outside the core suite; {ADVICE}"


@pytest.mark.integration
def test_the_last_line_names_uncollected_files_even_if_no_test_is_deselected(run):
    *_, summary, last = run("-m", "quick")
    assert summary.startswith("1 passed")
    assert last == f"not run: 1 test file outside the core suite; {ADVICE}"


@pytest.mark.integration
@pytest.mark.parametrize(
    ("words", "count"),
    [(["--all"], 4), (["--leave-nothing-out"], 4), (["tests/unit"], 2), (["tests/daemon"], 1)],
)
def test_all_and_a_path_select_tests_outside_the_core_suite(run, words, count):
    assert run(*words)[-1].startswith(f"{count} passed")


@pytest.mark.integration
def test_the_core_suite_imports_no_other_file(run, tmp_path):
    others = ("daemon/chaos/conftest", "daemon/reload/test_d", "unit/docs/test_e", "unit/config/test_cron")
    write_files(tmp_path, {f"tests/{name}.py": "open('imported', 'w').close()" for name in others})
    assert run()[-2].startswith("2 passed")
    assert not (tmp_path / "imported").exists()


@pytest.mark.integration
def test_ignore_applies_within_the_core_suite(run):
    assert run("--ignore=tests/broker/worker")[-2].startswith("1 passed")


@pytest.mark.integration
def test_the_costly_suite_has_its_listed_tests_and_only_those_of_daemons_run_on_two_pythons(run, tmp_path):
    daemon, name = (
        "tests/daemon/workflows/test_random_handlers.py",
        "test_a_daemon_agrees_with_blocking_waits",
    )
    unit = "tests/unit/config/test_cron.py"
    write_files(
        tmp_path,
        {daemon: f"def {name}(): pass\ndef test_other(): pass", unit: PROJECT["tests/unit/test_a.py"]},
    )
    *tests, _, _, last = run("--collect-only", "--costly")
    assert tests == [f"{daemon}::{name}", f"{unit}::test_quick"]
    assert last == f"not run: 3 test files and 2 more tests outside the costly suite; {ADVICE}"
    assert run("--collect-only", "--all", "-m", "costly and not once")[:-2] == [f"{daemon}::{name}"]


@pytest.mark.integration
def test_the_gate_leaves_out_covered_tests_and_the_variants_that_are_not_listed(run, tmp_path):
    path, rules = next(entry for entry in LEFT_TO_SLOW.items() if {"covered", "variants"} <= entry[1].keys())
    covered, (varied, kept) = rules["covered"][0], next(iter(rules["variants"].items()))
    source = f"""
        import pytest
        def {covered}(): pass
        def test_other(): pass
        @pytest.mark.parametrize("variant", ["unlisted", {kept[0]!r}])
        def {varied}(variant): pass
        """
    write_files(tmp_path, {f"tests/{path}": source})
    left_out = run("--collect-only", "--all", "-m", "slow and not gate")[:-2]
    assert left_out == [f"tests/{path}::{covered}", f"tests/{path}::{varied}[unlisted]"]


@pytest.mark.integration
def test_the_parts_of_a_run_have_each_test_once_and_keep_a_file_together(run):
    parts = [run("--collect-only", "--all", f"--part={number}/2")[:-2] for number in (1, 2)]
    assert sorted(parts[0] + parts[1]) == [
        "tests/broker/worker/test_b.py::test_core",
        "tests/daemon/chaos/test_c.py::test_other",
        "tests/unit/test_a.py::test_process",
        "tests/unit/test_a.py::test_quick",
    ]
    assert sorted(sum("test_a.py" in test for test in part) for part in parts) == [0, 2]
    assert all(parts)


SLOW = """
    import pytest, subprocess, sys
    def test_child_computes():
        subprocess.run([sys.executable, "-c", "import time\\nwhile time.process_time() < 0.3: pass"])
    @pytest.mark.slow
    def test_slow(): pass
    @pytest.mark.slow(in_gate=True)
    def test_slow_in_gate(): pass
    """


@pytest.mark.integration
def test_the_gate_and_the_core_suite_have_only_the_slow_tests_that_ask_for_it(run, tmp_path):
    write_files(tmp_path, {"tests/broker/worker/test_d.py": SLOW})
    for marker in ("gate", "core"):
        left_out = run("--collect-only", "-m", f"not {marker}", "tests/broker")[:-2]
        assert left_out == ["tests/broker/worker/test_d.py::test_slow"]


@pytest.mark.integration
def test_the_cost_of_a_test_includes_its_children_and_slow_tests_are_not_listed(run, tmp_path):
    write_files(tmp_path, {"tests/broker/worker/test_d.py": SLOW})
    run("--cost-report=costs", "tests/broker/worker/test_d.py")
    cost_s, test = (tmp_path / "costs").read_text().split()
    assert test == "tests/broker/worker/test_d.py::test_child_computes"
    assert float(cost_s) >= 0.25


@pytest.mark.integration
def test_an_unmarked_unit_test_that_connects_fails_with_a_command_that_repeats_it(run, tmp_path):
    source = """
        import socket, pytest
        @pytest.mark.parametrize("path", ["it's absent"])
        def test_connects(path):
            with socket.socket(socket.AF_UNIX) as connection:
                connection.connect_ex(path)
        """
    write_files(tmp_path, {"tests/unit/test_e.py": source})
    lines = run("--gate-report=outcomes")
    assert "the test calls socket.connect: mark it with pytest.mark.integration" in lines
    assert "failed\ttests/unit/test_e.py::test_connects[it's absent]" in (tmp_path / "outcomes").read_text()
    (command,) = [line for line in lines if line.startswith("repeat it with: ")]
    assert run(*shlex.split(command.partition(" -m pytest ")[2]))[-1].startswith("1 passed, 1 error")


def test_every_part_of_the_core_suite_exists():
    for prefix in (*CORE, *COSTLY):
        path, _, test = prefix.partition("::")
        assert list(ROOT.glob(f"{path}*"))
        assert not test or f"def {test}" in (ROOT / path).read_text()


def test_the_tests_that_are_left_to_slow_exist_and_so_do_those_that_cover_them():
    for path, rules in LEFT_TO_SLOW.items():
        assert rules.keys() in ({"variants"}, {"covered", "by"}, {"variants", "covered", "by"}), path
        listed = [f"{path}::{name}" for name in (*rules.get("covered", ()), *rules.get("variants", ()))]
        for test in (*listed, *rules.get("by", ())):
            file, _, name = test.partition("::")
            assert f"def {name}{'(' if name else ''}" in (ROOT / "tests" / file).read_text(), test
            assert test in listed or name not in LEFT_TO_SLOW.get(file, {}).get("covered", ()), test


@pytest.mark.slow(in_gate=True)
@pytest.mark.integration
def test_each_variant_that_is_kept_in_the_gate_exists():
    tests = {
        f"tests/{path}::{name}": kept
        for path, rules in LEFT_TO_SLOW.items()
        for name, kept in rules.get("variants", {}).items()
    }
    words = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-n0", "--leave-nothing-out", *tests]
    collected = subprocess.check_output(words, cwd=ROOT, text=True, timeout=LONG_S).splitlines()
    for test, kept in tests.items():
        variants = [line.removeprefix(test) for line in collected if line.startswith(f"{test}[")]
        assert [text for text in kept if not any(text in variant for variant in variants)] == [], test


def test_the_folders_of_unit_and_broker_tests_are_those_of_the_source():
    others = {"docs", "harness"}
    for level in (ROOT / "tests/unit", ROOT / "tests/broker"):
        folders = {str(file.parent.relative_to(level)) for file in level.rglob("test_*.py")} - others
        assert [folder for folder in folders if not (ROOT / "chronosd" / folder).is_dir()] == []
