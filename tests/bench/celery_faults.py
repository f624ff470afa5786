"""Where `celery worker` on Redis and chronosd behave differently: `python -m tests.bench.celery_faults`.

Each scenario runs one application on Celery, on Celery with its own remedy, and on chronosd. Celery without
the remedy and chronosd get the same settings, which are the defaults except for those in `SCENARIOS`. Each
deployment has its own server, and each of its workers runs one task at a time. The deployments of a scenario
run at the same time, because they mostly wait.

To provoke the first two problems quickly, Celery's visibility timeout and chronosd's lease are shortened, and
both look for expired tasks every second. By default, Celery does so every 100 s and chronosd every 15 s, so
chronosd's time after a killed host varies between about 30 s and 45 s. The relay of `silent-connection` drops
the data of existing connections, but its host still acknowledges packets, so TCP does not notice the fault.

The output has observed values and no verdicts. It needs Celery 5.7 and RedBeat in this environment.
"""

import argparse
import os
import signal
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from importlib.metadata import version
from itertools import pairwise

from tests.bench.celery_trial import Trial, family
from tests.bench.peer_setup import OURS
from tests.support.servers.proxy import Proxy

TIMEOUT_S = 5
"""The shortened visibility timeout, and chronosd's lease."""
OUTLASTING_S = 3 * TIMEOUT_S
QUIET_S = 5
"""If nothing has happened for this long, an idle worker is taken to have nothing left to do."""
BACKLOG = 10_000


def start_two_workers(trial):
    for host in "ab":
        trial.start_worker(host)
    trial.wait(lambda: len(trial.starts("worker")) == 2)


def warm_up(trial):
    trial.call("work.delay('first')")
    trial.wait(lambda: trial.ledger.ends()["first"])


def time_to_start(trial, read_starts, since, limit_s):
    starts = trial.watch(limit_s, read_starts)
    return f"starts after {starts[0] - since:.0f} s" if starts else f"no start within {limit_s} s"


def delayed_task(trial):
    """The runs of one task with a countdown of three visibility timeouts, on two workers."""
    start_two_workers(trial)
    warm_up(trial)
    trial.call(f"work.apply_async(['delayed'], countdown={OUTLASTING_S})")
    trial.wait(lambda: trial.starts("delayed"))
    return f"runs: {trial.settle(lambda: len(trial.starts('delayed')), QUIET_S)}"


def long_task(trial):
    """The starts of a task that takes three visibility timeouts, until its first run ends; two workers."""
    start_two_workers(trial)
    trial.call(f"work.delay('long', {OUTLASTING_S})")
    trial.wait(lambda: trial.ledger.ends()["long"])
    return f"starts: {len(trial.starts('long'))}"


def killed_host(trial):
    """The time until a new worker repeats the task of a killed one."""
    first = trial.start_worker("a")
    trial.call("work.delay('long', 3600)")
    trial.wait(lambda: trial.starts("long"))
    killed_at = time.monotonic()
    trial.kill(first)
    trial.start_worker("b")
    return time_to_start(trial, lambda: trial.starts("long")[1:], killed_at, 60)


def prefetch(trial):
    """How many of 20 short tasks stay behind a long one, although a second worker is idle."""
    trial.call("for call in [('before',)] * 20 + [('long', 3600)] + [('short',)] * 20: work.delay(*call)")
    trial.start_worker("a")
    trial.wait(lambda: trial.starts("long"))
    trial.start_worker("b")
    trial.wait(lambda: trial.starts("short"))
    return f"still waiting: {20 - trial.settle(lambda: len(trial.starts('short')), QUIET_S)}"


def delayed_memory(trial):
    """The growth of a worker's RSS with 10,000 delayed tasks, and whether an ordinary task then runs."""

    def rss_mib():
        return sum(process.memory_info().rss for process in family(worker)) / 2**20

    worker = trial.start_worker()
    warm_up(trial)
    before_mib = rss_mib()
    trial.call(f"for _ in range({BACKLOG}): work.apply_async(['delayed'], countdown=1800)")
    trial.call("work.delay('ordinary')")
    trial.settle(lambda: (trial.redis.llen("celery"), trial.starts("ordinary")), QUIET_S)
    return f"{round(rss_mib() - before_mib)} MiB; runs of the ordinary task: {len(trial.starts('ordinary'))}"


def revocation(trial):
    """The runs of a delayed task that is revoked before a warm restart of the only worker."""
    worker = trial.start_worker()
    warm_up(trial)
    trial.call("with_result.apply_async(['revoked'], countdown=20, task_id='revoked').revoke()")
    trial.call("work.apply_async(['later'], countdown=20)")
    trial.wait(lambda: trial.outcome("revoked"))
    trial.stop(worker)
    if trial.starts("later"):
        raise RuntimeError("the task was due before the restart; use a less busy machine")
    trial.start_worker()
    trial.wait(lambda: trial.starts("later"))
    return f"runs: {trial.settle(lambda: len(trial.starts('revoked')), QUIET_S)}"


def child_processes(trial):
    """The outcome of a task that uses multiprocessing.Pool."""
    trial.start_worker()
    trial.call("use_processes.apply_async(task_id='parent')")
    outcome = trial.watch(30, lambda: trial.outcome("parent"))
    return f"{outcome['status']}: {outcome['result']}" if outcome else "no result within 30 s"


def silent_connection(trial):
    """The time until an idle worker starts a task, after a relay has begun to drop its connections' data.

    New connections work. The relay's kernel still acknowledges packets, so TCP keepalive notices nothing.
    """
    with Proxy(trial.url) as relay:
        trial.start_worker(broker_url=relay.url)
        warm_up(trial)
        trial.watch(QUIET_S)
        relay.forget_connections()
        silent_at = time.monotonic()
        trial.call("work.delay('next')")
        # kombu's own check of the fetching connection takes up to 51 s
        return time_to_start(trial, lambda: trial.starts("next"), silent_at, 70)


def priorities(trial):
    """The order in which ten tasks run that were sent with the priorities 9 to 0. On Redis, 0 is first."""
    trial.call("for number in range(9, -1, -1): work.apply_async([number], priority=number)")
    trial.start_worker()
    trial.wait(lambda: len(trial.ledger.ends()) == 10)
    order = [entry.id for entry in trial.ledger.entries("end")]
    levels = 1 + sum(earlier < later for earlier, later in pairwise(order))  # a level keeps the sent order
    return f"levels: {levels}; order: {' '.join(order)}"


def poison_task(trial):
    """The starts of a task that kills its process, until its result is final or it has started 10 times."""
    trial.start_worker()
    trial.call("poison.apply_async(task_id='poison')")
    trial.wait(lambda: trial.outcome("poison") or len(trial.starts("poison")) >= 10)
    outcome = trial.outcome("poison")
    return f"starts: {len(trial.starts('poison'))}; result: {outcome['status'] if outcome else 'none yet'}"


def two_beats(trial):
    """The runs in 20 s of an entry that is due every 2 s, if each of two hosts has a worker and beat."""
    start_two_workers(trial)
    if trial.is_celery:
        for host in "ab":
            trial.start("celery -A shop beat", host)
        trial.wait(lambda: len(trial.starts("beat")) == 2)
    trial.wait(lambda: trial.starts("periodic"))
    trial.watch(QUIET_S)
    began_at = trial.starts("periodic")[-1] + 1  # between two occurrences
    trial.watch(21)
    return f"runs: {sum(began_at <= at < began_at + 20 for at in trial.starts('periodic'))}"


_CALL_WHILE_FROZEN = """
import threading
work.delay("first")
os.kill({pid}, signal.SIGSTOP)
threading.Timer(4, os.kill, [{pid}, signal.SIGCONT]).start()
began_at = time.monotonic()
try:
    work.delay("frozen")
    print("returns", end=" ")
except Exception as error:
    print("raises", type(error).__name__, end=" ")
print(f"after {{time.monotonic() - began_at:.1f}} s")
"""


def frozen_server(trial):
    """What `delay` does while the server is frozen for 4 s, and the runs of its task."""
    pid = trial.redis.info("server")["process_id"]
    trial.callback(os.kill, pid, signal.SIGCONT)
    call = trial.call(_CALL_WHILE_FROZEN.format(pid=pid))
    trial.call("work.delay('last')")
    trial.start_worker()
    trial.wait(lambda: trial.starts("last"))
    return f"{call}; runs: {len(trial.starts('frozen'))}"


@dataclass(frozen=True)
class Scenario:
    observe: Callable[[Trial], str]
    settings: dict = field(default_factory=dict)
    """Celery's settings on both sides."""
    remedy: dict | None = None
    """The settings that Celery's remedy overrides."""
    keys: dict = field(default_factory=dict)
    """Those of chronos.yaml."""


def _transport(**options):
    return {"broker_transport_options": options}


# By default, kombu looks for expired messages only every 100 s.
_SWEEPS = {"unacked_restore_interval": 1, "unacked_restore_throttle": 1}
_SHORT_TIMEOUT = _transport(visibility_timeout=TIMEOUT_S, **_SWEEPS)
_LONG_TIMEOUT = _transport(visibility_timeout=3600, **_SWEEPS)
_SHORT_LEASE = {"recover_min_idle": TIMEOUT_S, "recover_interval": 1, "heartbeat_interval": 1}
_LATE = {"task_acks_late": True}

SCENARIOS = {
    "delayed-task": Scenario(delayed_task, _SHORT_TIMEOUT, _LONG_TIMEOUT, _SHORT_LEASE),
    "long-task": Scenario(long_task, _SHORT_TIMEOUT | _LATE, _LONG_TIMEOUT, _SHORT_LEASE),
    "killed-host": Scenario(killed_host, _LATE, _SHORT_TIMEOUT),
    "prefetch": Scenario(prefetch, remedy={"worker_disable_prefetch": True}),
    "delayed-memory": Scenario(delayed_memory, remedy={"worker_eta_task_limit": 1000}),
    "revocation": Scenario(revocation, remedy={"worker_state_db": "state"}),
    "child-processes": Scenario(child_processes, remedy={"worker_pool": "threads"}),
    "silent-connection": Scenario(
        silent_connection, remedy=_transport(socket_timeout=5, retry_on_timeout=True, health_check_interval=2)
    ),
    "priorities": Scenario(priorities, remedy=_transport(priority_steps=list(range(10)))),
    "poison-task": Scenario(
        poison_task, _LATE | {"task_reject_on_worker_lost": True}, {"task_retry_on_worker_lost": True}
    ),
    "two-beats": Scenario(
        two_beats,
        {"beat_schedule": {"often": {"task": "shop.work", "schedule": 2, "args": ["periodic"]}}},
        {"beat_scheduler": "redbeat.RedBeatScheduler"},
        {"beat": True},
    ),
    "frozen-server": Scenario(frozen_server),
}


def compare(scenario):
    """{deployment: what was observed}"""

    def run(trial):
        with trial:
            return scenario.observe(trial)

    trials = {"celery": Trial("celery", scenario.settings, {})}
    if scenario.remedy:
        trials["celery with its remedy"] = Trial("celery", scenario.settings | scenario.remedy, {})
    trials[OURS] = Trial(OURS, scenario.settings, scenario.keys)
    with ThreadPoolExecutor(len(trials)) as threads:
        return dict(zip(trials, threads.map(run, trials.values()), strict=True))


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument(
        "names", nargs="*", metavar="SCENARIO", help="default: all of\n" + "\n".join(SCENARIOS)
    )
    names = parser.parse_args().names or list(SCENARIOS)
    if unknown := [name for name in names if name not in SCENARIOS]:
        parser.error(f"unknown scenario {unknown[0]!r}; choose from {', '.join(SCENARIOS)}")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # the running trials then end and clean up
    versions = [f"{package} {version(package)}" for package in (OURS, "celery", "kombu", "redis")]
    print(f"{', '.join(versions)}, Python {sys.version.split()[0]}")
    for name in names:
        scenario = SCENARIOS[name]
        print(f"\n{name}: {scenario.observe.__doc__.splitlines()[0]}")
        print(f"  settings: {scenario.settings or 'defaults'}; remedy: {scenario.remedy}")
        print(f"  chronos.yaml: {scenario.keys or 'defaults'}", flush=True)
        for deployment, observed in compare(scenario).items():
            print(f"  {deployment}: {observed}", flush=True)


if __name__ == "__main__":
    main()
