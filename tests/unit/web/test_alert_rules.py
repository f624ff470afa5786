"""Every shipped alert rule, evaluated by Prometheus's own tool: when it fires, and when it must not."""

import subprocess
from typing import NamedTuple

import pytest
import yaml

from tests.support.daemons.daemon import ROOT

RULES = ROOT / "config" / "prometheus-rules.yaml"
ALERTS = [rule["alert"] for group in yaml.safe_load(RULES.read_text())["groups"] for rule in group["rules"]]


class Case(NamedTuple):
    """Series with one sample a minute, and whether the alert fires at some minutes."""

    name: str
    series: dict[str, str]
    """Values in promtool's notation, by ``metric label=value ...``. The instance is ``a`` unless named."""
    quiet_at: tuple[int, ...] = ()
    fires_at: tuple[int, ...] = ()
    labels: str = ""
    """Those of the one alert that fires, beside ``job``."""


UP = {"chronos_redis_up": "1x400"}
ARCHIVED = "chronos_tasks_processed_total queue=q kind=k outcome=archived"
EXPIRED = "chronos_tasks_processed_total queue=q kind=k outcome=expired"
SUCCEEDED = "chronos_tasks_processed_total queue=q kind=k outcome=succeeded"
RETRIED = "chronos_tasks_processed_total queue=q kind=k outcome=retried"
CRASHED = "chronos_tasks_processed_total queue=q kind=k outcome=crashed"
POSTPONED = "chronos_tasks_processed_total queue=q kind=k outcome=postponed"
DEAD = "chronos_queue_tasks queue=q state=archived"
TRIMMED = "chronos_tasks_trimmed_total queue=q state="
LETTERS = "chronos_dead_letters_total queue=q decision="
COMPENSATED = f"{LETTERS}compensated"
DIED = "chronos_worker_exits_total reason=died signal=9"
LOSSES = "chronos_data_losses_total"
OF_KIND = "queue=q kind=k"


def steps(series: str, normal: float, bad: float, after: int, labels: str, **others: str) -> Case:
    """A gauge that turns bad at minute 10, and back ten minutes after the alert is due."""
    values = f"{normal}x9 {bad}x{after + 9} {normal}x5"
    return Case(
        f"{series} is {bad}", {series: values, **others}, (9, 9 + after, 21 + after), (10 + after,), labels
    )


CASES = {
    "ChronosDaemonGone": [
        Case(
            "one of two hosts dies, and stays down",
            {**UP, "up": "1x400", "chronos_redis_up instance=b": "1x9 stale", "up instance=b": "1x9 0x390"},
            *((9, 11), (12, 400), "instance=b"),
        ),
        Case(
            "the only host dies",
            {"chronos_redis_up": "1x9 stale", "up": "1x9 0x20"},
            (9,),
            (12,),
            "instance=a",
        ),
        Case("no daemon has ever reported", {"up": "0x20"}, (1,), (2,), "job="),
        Case("a restart", {"chronos_redis_up": "1x9 stale 1x9", "up": "1x9 0 1x9"}, (10, 11, 12, 13)),
        Case("another program is down", {**UP, "up": "1x20", "up instance=b": "0x20"}, (20,)),
        Case(
            "a host is removed from the targets",
            {**UP, "up": "1x30", "chronos_redis_up instance=b": "1x9 stale", "up instance=b": "1x9 stale"},
            (12, 30),
        ),
    ],
    "ChronosRedisDown": [steps("chronos_redis_up", 1, 0, 1, "instance=a")],
    "ChronosQueueDown": [
        steps("chronos_queue_up queue=q", 1, 0, 1, "instance=a queue=q", **UP),
        Case("all of Redis is down", {"chronos_queue_up queue=q": "0x9", "chronos_redis_up": "0x9"}, (5,)),
    ],
    "ChronosRedisFilling": [steps("chronos_redis_memory_ratio", 0.75, 0.85, 1, "")],
    "ChronosSupervisorStuck": [
        steps("chronos_loop_age_seconds loop=supervisor", 1, 15, 1, "instance=a loop=supervisor")
    ],
    "ChronosLoopStuck": [
        *(
            steps(f"chronos_loop_age_seconds loop={loop}", 5, 90, 1, f"instance=a loop={loop}")
            for loop in ("heartbeat", "forwarder", "queue_setup")
        ),
        Case("a loop that runs rarely", {"chronos_loop_age_seconds loop=janitor": "90x20"}, (20,)),
    ],
    "ChronosTasksFailing": [
        Case(
            "an outage from minute 20 to 40, beside a busier kind",
            {
                SUCCEEDED: "0+10x20 200x19 210+10x20",
                RETRIED: "0x20 30+30x19 600x20",
                SUCCEEDED.replace("kind=k", "kind=other"): "0+900x60",
            },
            *((20, 50), (26, 40), OF_KIND),
        ),
        Case("a kind that has never succeeded", {RETRIED: "_x10 10+10x20"}, (10,), (14,), OF_KIND),
        Case("timeouts end workers", {CRASHED: "0x9 2+2x20", SUCCEEDED: "9x30"}, (9,), (15,), OF_KIND),
        Case("a fifth fails", {RETRIED: "0+20x30", SUCCEEDED: "0+80x30"}, (30,)),
        Case("one task fails a few times", {RETRIED: "0x9 1 2 3x20", SUCCEEDED: "0x30"}, (12, 15, 20)),
        Case("tasks poll", {POSTPONED: "0+50x30", SUCCEEDED: "0+1x30"}, (30,)),
    ],
    "ChronosDeadLetters": [
        Case("a kind that has run before", {**UP, ARCHIVED: "0x29 1x30"}, (29, 41), (31, 38), OF_KIND),
        Case("the first task of a kind", {**UP, ARCHIVED: "_x30 1x30"}, (29, 41), (31, 38), OF_KIND),
        Case(
            "before the daemon's first scrape",
            {"chronos_redis_up": "_x30 1x30", ARCHIVED: "_x30 1x30"},
            *((29, 41), (31, 38), OF_KIND),
        ),
        Case(
            "the same count again after a restart",
            {**UP, ARCHIVED: "1x29 stale _x4 1x30"},
            *((29, 34, 46), (36, 43), OF_KIND),
        ),
        Case("the first task succeeds", {**UP, ARCHIVED: "_x30 0x30", SUCCEEDED: "_x30 1x30"}, (30, 35)),
        Case(
            "scrapes fail for a while",
            {"chronos_redis_up": "1x29 stale _x14 1x30", ARCHIVED: "3x29 stale _x14 3x30"},
            (29, 45, 46, 50, 56),
        ),
        Case(
            "a parent handles the failure",
            {**UP, ARCHIVED: "0x29 1x30", f"{LETTERS}handled": "0x30 1x30", f"{LETTERS}none": "0x60"},
            tuple(range(29, 45)),
        ),
        Case(
            "one of two failures is handled",
            {**UP, ARCHIVED: "0x29 2x30", f"{LETTERS}handled": "0x30 1x30", f"{LETTERS}none": "0x30 1x30"},
            *((29, 41), (31, 38), OF_KIND),
        ),
        Case(
            "one failure is handled, and another task has compensated",
            {**UP, ARCHIVED: "0x29 2x30", f"{LETTERS}handled": "0x30 1x30", COMPENSATED: "0x30 1x30"},
            *((29, 41), (31, 38), OF_KIND),
        ),
        Case(
            "one failure is handled, and another task has failed after its work",
            {**UP, ARCHIVED: "0x29 2x30", f"{LETTERS}handled": "0x30 1x30", f"{LETTERS}done": "0x30 1x30"},
            *((29, 41), (31, 38), OF_KIND),
        ),
        Case("tasks expire", {**UP, ARCHIVED: "0x30", EXPIRED: "0+5x30"}, (30,)),
    ],
    "ChronosDeadLettersGrow": [
        Case("failures", {DEAD: "0+5x60", EXPIRED: "0x60"}, (15,), (30,), "queue=q"),
        Case("many, but no new ones", {DEAD: "5000x60"}, (60,)),
        Case("expired tasks", {DEAD: "0+5x60", EXPIRED: "0+5x60", ARCHIVED: "0x60"}, (60,)),
        Case("both", {DEAD: "0+10x60", EXPIRED: "0+5x60", ARCHIVED: "0+5x60"}, (15,), (30,), "queue=q"),
        Case(
            "sleeping tasks are cancelled at once, and counted at the next scrape",
            {DEAD: "0x9 500x50", f"{LETTERS}cancelled": "0x10 500x50", f"{LETTERS}none": "0x60"},
            (10, 11, 12, 60),
        ),
        Case(
            "handled failures",
            {DEAD: "0+5x60", ARCHIVED: "0+5x60", f"{LETTERS}handled": "0+5x60", f"{LETTERS}none": "0x60"},
            (60,),
        ),
        Case(
            "compensations and other failures add up",
            {
                DEAD: "0+9x60",
                f"{LETTERS}cancelled": "0+5x60",
                COMPENSATED: "0+2x60",
                f"{LETTERS}none": "0+2x60",
            },
            *((15,), (35,), "queue=q"),
        ),
        Case(
            "cancellations beside failures",
            {DEAD: "0+10x60", f"{LETTERS}cancelled": "0+5x60", f"{LETTERS}none": "0+5x60"},
            *((15,), (30,), "queue=q"),
        ),
    ],
    "ChronosHandledFailures": [
        Case("an outage", {f"{LETTERS}handled": "0+5x60"}, (15,), (30,), "queue=q"),
        Case("cancellations", {f"{LETTERS}handled": "0+1x60", f"{LETTERS}cancelled": "0+50x60"}, (60,)),
    ],
    "ChronosTasksExpire": [
        Case("a tenth", {EXPIRED: "0+10x30", SUCCEEDED: "0+90x30"}, (10,), (20,), "queue=q"),
        Case("a hundredth", {EXPIRED: "0+1x30", SUCCEEDED: "0+99x30"}, (30,)),
        Case("a single burst", {EXPIRED: "0x9 500x30", SUCCEEDED: "0+9x40"}, (12, 25, 30)),
        Case("an idle queue", {EXPIRED: "7x30", SUCCEEDED: "7x30"}, (30,)),
    ],
    "ChronosTasksTrimmed": [
        Case(
            "the first time",
            {**UP, f"{TRIMMED}archived": "_x90 4x90"},
            (89, 151),
            (90, 140),
            "queue=q state=archived",
        ),
        Case("again", {**UP, f"{TRIMMED}archived": "4x89 5x90"}, (89, 151), (90,), "queue=q state=archived"),
        Case("results", {**UP, f"{TRIMMED}completed": "_x9 100+100x90"}, (9, 90)),
    ],
    "ChronosResultsTrimmed": [
        Case("the first time", {**UP, f"{TRIMMED}completed": "_x90 4x90"}, (89, 151), (90, 140), "queue=q"),
        Case("again", {**UP, f"{TRIMMED}completed": "4x89 5x90"}, (89, 151), (90,), "queue=q"),
        Case("dead letters", {**UP, f"{TRIMMED}archived": "_x9 100+100x90"}, (9, 90)),
    ],
    "ChronosDataLost": [
        Case(
            "two daemons notice one flush",
            {LOSSES: "0x89 1x90", f"{LOSSES} instance=b": "0x90 1x90"},
            *((30, 89, 152), (90, 140)),
        ),
        Case("before the daemon's first scrape", {LOSSES: "_x30 1x90"}, (29, 91), (30, 80)),
        Case("a restart long after a loss", {LOSSES: "1x89 stale 0x30"}, (89, 91, 100)),
    ],
    "ChronosQueueLatency": [
        steps("chronos_queue_latency_seconds queue=q", 200, 400, 5, "queue=q"),
        Case(
            "paused",
            {"chronos_queue_latency_seconds queue=q": "400x20", "chronos_queue_paused queue=q": "1x20"},
            (20,),
        ),
        Case(
            "behind while another kind is held",
            {"chronos_queue_latency_seconds queue=q": "400x20", "chronos_queue_held queue=q": "1x20"},
            *((4,), (6, 20), "queue=q"),
        ),
    ],
    "ChronosQueueUnserved": [steps("chronos_queue_unserved queue=q", 0, 1, 10, "queue=q")],
    "ChronosQueuePaused": [steps("chronos_queue_paused queue=q", 0, 1, 60, "queue=q")],
    "ChronosOldestPendingIdle": [steps("chronos_oldest_pending_idle_seconds queue=q", 30, 100, 2, "queue=q")],
    "ChronosWorkerCrashLoop": [
        Case("a crash a minute", {DIED: "_x10 1+1x20"}, (12,), (20,), "instance=a"),
        Case("two crashes", {DIED: "_x10 1 2x20"}, (12, 20)),
        Case("recycling", {"chronos_worker_exits_total reason=recycle": "0+9x20"}, (20,)),
    ],
    "ChronosWorkersMissing": [
        steps(
            "chronos_workers state=ready", 4, 3, 5, "instance=a", **{"chronos_workers state=target": "4x40"}
        )
    ],
    "ChronosEventLoopBlocked": [
        steps("chronos_worker_loop_lag_seconds worker=0", 0.5, 9, 1, "instance=a worker=0")
    ],
    "ChronosSchedulerWithoutLeader": [
        steps(
            "chronos_scheduler_leader schedule=s",
            1,
            0,
            2,
            "schedule=s",
            **{"chronos_scheduler_leader schedule=s instance=b": "0x40"},
        )
    ],
    "ChronosLeasesLost": [
        Case("once", {"chronos_leases_lost_total": "0x9 1x30"}, (9, 26), (10,), "instance=a")
    ],
    "ChronosReloadFailed": [steps("chronos_reload_failed", 0, 1, 0, "instance=a")],
    "ChronosReloadWaits": [steps("chronos_replacement_wait_seconds", 200, 400, 0, "instance=a")],
    "ChronosOutboxLate": [steps("chronos_outbox_oldest_row_age_seconds", 15, 400, 1, "")],
    "ChronosBeatDown": [steps("chronos_beat_up", 1, 0, 5, "instance=a")],
    "ChronosOutboxDown": [steps("chronos_outbox_up", 1, 0, 5, "instance=a")],
    "ChronosOutboxRefused": [steps("chronos_outbox_refused_rows", 0, 1, 0, "")],
}


def selector(words: list[str], **defaults: str) -> str:
    labels = defaults | dict(word.split("=") for word in words)
    return "{" + ", ".join(f'{name}="{value}"' for name, value in labels.items() if value) + "}"


def for_promtool(alert: str, case: Case) -> dict:
    firing = (
        f'sum without (alertname, alertstate, severity) (ALERTS{{alertname="{alert}", alertstate="firing"}})'
    )
    one = [{"labels": selector(case.labels.split(), job="j"), "value": 1}]
    expected = {minute: [] for minute in case.quiet_at} | dict.fromkeys(case.fires_at, one)
    return {
        "name": case.name,
        "interval": "1m",
        "input_series": [
            {"series": text.split()[0] + selector(text.split()[1:], job="j", instance="a"), "values": values}
            for text, values in case.series.items()
        ],
        "promql_expr_test": [
            {"expr": firing, "eval_time": f"{minute}m", "exp_samples": samples}
            for minute, samples in expected.items()
        ],
    }


def test_every_rule_has_a_case_that_fires_and_one_that_does_not():
    assert sorted(CASES) == sorted(ALERTS)
    for cases in CASES.values():
        assert any(case.fires_at for case in cases)
        assert all(case.quiet_at for case in cases)


@pytest.mark.promtool
@pytest.mark.parametrize("alert", CASES)
def test_an_alert_fires_when_it_should_and_only_then(alert, tmp_path):
    (group,) = yaml.safe_load(RULES.read_text())["groups"]
    group["rules"] = [rule for rule in group["rules"] if rule["alert"] == alert]  # all of them take seconds
    (tmp_path / "rules.yaml").write_text(yaml.safe_dump({"groups": [group]}))
    tests = [for_promtool(alert, case) for case in CASES[alert]]
    (tmp_path / "test.yaml").write_text(yaml.safe_dump({"rule_files": ["rules.yaml"], "tests": tests}))
    done = subprocess.run(
        ["promtool", "test", "rules", "test.yaml"], cwd=tmp_path, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stdout + done.stderr
