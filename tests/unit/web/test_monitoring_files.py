"""The alert rules and the dashboard that are shipped: they can be read, and ask for what is exported."""

import json
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from chronosd.config.paths import __file__ as inside
from chronosd.ipc.metrics import FAMILIES
from chronosd.task import State
from tests.support.manual.documents import DOCUMENTS

CONFIG = Path(inside).resolve().parents[2] / "config"
RULES = CONFIG / "prometheus-rules.yaml"
DASHBOARD = CONFIG / "grafana-dashboard.json"
OF_HISTOGRAMS = ("_bucket", "_sum", "_count")
OF_PROMETHEUS = {"job", "instance", "le"}


def rules() -> list[dict[str, Any]]:
    return [rule for group in yaml.safe_load(RULES.read_text())["groups"] for rule in group["rules"]]


def panels() -> list[dict[str, Any]]:
    return [panel for panel in json.loads(DASHBOARD.read_text())["panels"] if panel["type"] != "row"]


def expressions() -> Iterator[str]:
    yield from (rule["expr"] for rule in rules())
    yield from (target["expr"] for panel in panels() for target in panel["targets"])
    yield from (one["query"] for one in json.loads(DASHBOARD.read_text())["templating"]["list"])


def exported() -> dict[str, set[str]]:
    """Labels by name, with the names of a histogram's parts."""
    found: dict[str, set[str]] = {}
    for family in FAMILIES:
        for suffix in OF_HISTOGRAMS if family.type == "histogram" else ("",):
            found[family.name + suffix] = set(family.labels)
    return found


def test_what_they_ask_for_is_exported_and_has_the_labels_they_ask_for() -> None:
    known = exported()
    asked = 0
    for expression in expressions():
        for name, matchers in re.findall(r"\b(chronos_\w+)(?:\{([^}]*)\})?", expression):
            assert name in known, expression
            labels = set(re.findall(r"(\w+)\s*(?:=~|!~|!=|=)", matchers))
            assert labels <= known[name] | OF_PROMETHEUS, expression
            asked += 1
        grouped = {word for words in re.findall(r"by \(([^)]*)\)", expression) for word in words.split(", ")}
        names = re.findall(r"\bchronos_\w+", expression)
        for label in grouped - OF_PROMETHEUS:
            assert any(label in known[name] for name in names), expression
    assert asked > 40


def test_every_metric_is_on_the_dashboard() -> None:
    text = " ".join(target["expr"] for panel in panels() for target in panel["targets"])
    missing = [family.name for family in FAMILIES if family.name not in text]
    assert missing == []


def test_every_metric_and_outcome_is_in_the_manual() -> None:
    from chronosd.ipc.metrics import CountedOutcome

    named = set(re.findall(r"`([a-z_]+)`", DOCUMENTS["metrics"]))
    assert {family.name.removeprefix("chronos_") for family in FAMILIES} - named == set()
    assert {end.label for end in CountedOutcome} - named == set()


def test_every_alert_is_in_the_manual() -> None:
    assert set(re.findall(r"`(Chronos[A-Z]\w+)`", DOCUMENTS["metrics"])) == {
        rule["alert"] for rule in rules()
    }


def test_states_and_outcomes_in_them_are_words_of_ours() -> None:
    from chronosd.ipc.metrics import CountedOutcome

    known = {state.label for state in State} | {"ready", "target"}
    for expression in expressions():
        assert set(re.findall(r'state="(\w+)"', expression)) <= known
        assert set(re.findall(r'outcome="(\w+)"', expression)) <= {end.label for end in CountedOutcome}


def test_each_alert_says_what_is_wrong_and_what_to_do() -> None:
    names = [rule["alert"] for rule in rules()]
    assert len(set(names)) == len(names)
    wanted = ("DeadLettersGrow", "QueueLatency", "OldestPendingIdle", "WorkerCrashLoop", "RedisDown")
    for name in (*wanted, "SchedulerWithoutLeader"):
        assert f"Chronos{name}" in names
    for rule in rules():
        assert rule["labels"]["severity"] in ("warning", "critical"), rule
        assert rule["annotations"]["summary"], rule
        assert rule["annotations"]["description"], rule


def test_the_dashboard_has_no_overlapping_panels_and_no_source_of_its_own() -> None:
    taken: set[tuple[int, int]] = set()
    for panel in panels():
        at = panel["gridPos"]
        cells = {(at["x"] + x, at["y"] + y) for x in range(at["w"]) for y in range(at["h"])}
        assert not cells & taken, panel["title"]
        assert max(x for x, _ in cells) < 24
        taken |= cells
        assert panel["datasource"]["uid"] == "${datasource}"
    ids = [panel["id"] for panel in panels()]
    assert len(set(ids)) == len(ids)


def test_the_brackets_of_every_expression_are_balanced() -> None:
    for expression in expressions():
        for opening, closing in ("()", "{}", "[]"):
            assert expression.count(opening) == expression.count(closing), expression


@pytest.mark.promtool
def test_prometheus_itself_takes_every_expression(tmp_path: Path) -> None:
    shown = [target["expr"] for panel in panels() for target in panel["targets"]]
    written = [re.sub(r"\$__\w+", "5m", text).replace("$job", ".*").replace("$queue", ".*") for text in shown]
    made = [{"record": f"panel:{i}", "expr": text} for i, text in enumerate(written)]
    of_dashboard = tmp_path / "dashboard.yaml"
    of_dashboard.write_text(yaml.safe_dump({"groups": [{"name": "dashboard", "rules": made}]}))
    for path, count in ((RULES, len(rules())), (of_dashboard, len(made))):
        checked = subprocess.run(
            ["promtool", "check", "rules", str(path)], capture_output=True, text=True, check=False
        )
        assert checked.returncode == 0, checked.stdout + checked.stderr
        assert f"{count} rules found" in checked.stdout


def assert_panel_shows(
    title: str, series: dict[str, str], shown: dict[int, dict[str, int]], folder: Path
) -> None:
    """Evaluates a panel over series with one sample a minute; ``shown`` has its values at some minutes."""
    (panel,) = (panel for panel in panels() if panel["title"] == title)
    expression = panel["targets"][0]["expr"].replace("$__rate_interval", "5m").replace("$job", ".*")
    checks = [
        {
            "expr": expression,
            "eval_time": f"{minute}m",
            "exp_samples": [{"labels": labels, "value": value} for labels, value in samples.items()],
        }
        for minute, samples in shown.items()
    ]
    inputs = [{"series": name, "values": values} for name, values in series.items()]
    test = {"interval": "1m", "input_series": inputs, "promql_expr_test": checks}
    (path := folder / "test.yaml").write_text(yaml.safe_dump({"tests": [test]}))
    done = subprocess.run(["promtool", "test", "rules", path], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.promtool
def test_the_dashboard_counts_the_first_crash_of_a_worker(tmp_path: Path) -> None:
    series = {'chronos_worker_exits_total{reason="died",signal="9"}': "_x10 1x90"}
    shown = {9: {"{}": 0}, 10: {"{}": 1}, 60: {"{}": 1}, 75: {"{}": 0}}
    assert_panel_shows("Worker crashes in the last hour", series, shown, tmp_path)
    killed = '{reason="died",signal="9"}'
    assert_panel_shows("Ended", series, {9: {}, 10: {killed: 1}, 20: {killed: 0}}, tmp_path)


@pytest.mark.promtool
def test_the_dashboard_omits_the_loops_that_run_rarely(tmp_path: Path) -> None:
    ages = {"heartbeat": "2x5", "janitor": "0+60x5"}
    series = {f'chronos_loop_age_seconds{{loop="{loop}"}}': values for loop, values in ages.items()}
    shown = {5: {'{loop="heartbeat"}': 2}}
    assert_panel_shows("Time since each essential loop made progress", series, shown, tmp_path)
