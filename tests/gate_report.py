"""For ``.ci/run``: prints each failure at once, and records all outcomes for the gate's summary."""

import shlex
from pathlib import Path

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--gate-report",
        type=Path,
        metavar="FILE",
        help="print failures at once, and append each outcome and test id to this file",
    )


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("--gate-report") and not hasattr(config, "workerinput"):
        config.pluginmanager.register(GateReport(config))


class GateReport:
    def __init__(self, config: pytest.Config) -> None:
        self._config = config

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if report.failed:
            self._record(report)

    @pytest.hookimpl(trylast=True)
    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.when == "call" or not report.passed:
            self._record(report)

    def _record(self, report: pytest.TestReport | pytest.CollectReport) -> None:
        with self._config.getoption("--gate-report").open("a") as file:
            file.write(f"{report.outcome}\t{report.nodeid}\n")
        if report.failed:
            terminal = self._config.pluginmanager.get_plugin("terminalreporter")
            terminal.write_line(f"\nFAILED {report.nodeid}\n{report.longreprtext}")
            terminal.write_line(f"repeat it with: {self._command(report.nodeid)}")
            terminal.flush()

    def _command(self, test_id: str) -> str:
        words = ["python", "-m", "pytest", "-n", "0", test_id]
        for option in ("--server", "--shape"):
            if value := self._config.getoption(option, None):
                words += [option, value]
        if self._config.getoption("--fresh-interpreters", False):
            words.append("--fresh-interpreters")
        return shlex.join(words)
