"""One interface to schedules in the file, in code and in Redis. The test runs the schedulers' passes."""

import json
import sys
from pathlib import Path
from typing import Any

from chronosd import Client, Inspector
from chronosd.broker.commands import redis_command
from chronosd.broker.tasks.schedule import Schedule, schedules_of
from chronosd.config.load import load as load_config
from chronosd.handlers.kind import declarations
from chronosd.handlers.loading.load import load
from chronosd.inspector.inspector import ScheduleInfo
from chronosd.inspector.operations import list_tasks
from chronosd.supervisor.maintenance.scheduler import Scheduler
from chronosd.supervisor.maintenance.stored_schedules import StoredSchedules
from chronosd.task import State
from chronosd.worker.task_options import declared_options

QUEUES = ("default", "other")
_MODULE = "scheduled_application"


class Deployment:
    """An application with the function ``job``, and its daemon. Needs the fixture ``own_application``.

    Args:
        form: where its schedules are: ``file``, ``code`` or ``redis``.
    """

    def __init__(self, form: str, directory: Path, client: Client, inspector: Inspector) -> None:
        self.form, self.client, self.inspector = form, client, inspector
        self.runner, self.namespace = client.core.dispatcher.runner, client.core.namespace
        self.declares = ""
        """The source text of further arguments for ``@handler``."""
        self.parameters = "n: int = 1"
        self._directory = directory
        self._schedules: tuple[Schedule, ...] = ()
        self._wanted: dict[str, dict[str, Any]] = {}
        self.restart()

    def define(self, *names: str, **keys: Any) -> None:
        """Replaces all schedules; by default with the single schedule ``s``."""
        self.deploy(dict.fromkeys(names or ["s"], keys))

    def deploy(self, wanted: dict[str, dict[str, Any]]) -> None:
        previous, self._wanted = self._wanted, wanted
        self.reload()
        if self.form == "redis":
            for name in previous.keys() - wanted.keys():
                self.client.unschedule(name)
            for name, keys in wanted.items():
                options = {key: value for key, value in keys.items() if key != "args"}
                self.client.schedule(name, self.job.bind(**keys.get("args", {})), **options)

    def reload(self) -> None:
        """Writes and loads the application."""
        lines = ["from chronosd import handler", f"@handler('job', {self.declares})"]
        lines.append(f"def job({self.parameters}): ...")
        file: dict[str, Any] = {"queues": QUEUES, "handlers": [_MODULE]}
        if self.form == "code":
            lines += [f"job.schedule({name!r}, **{keys!r})" for name, keys in self._wanted.items()]
        elif self.form == "file":
            file["schedules"] = {name: {"kind": "job", **keys} for name, keys in self._wanted.items()}
        self._directory /= "next"  # a new directory, which Python's import caches do not know
        self._directory.mkdir()
        (self._directory / f"{_MODULE}.py").write_text("\n".join(lines))
        (self._directory / "chronos.yaml").write_text(json.dumps(file))
        sys.modules.pop(_MODULE, None)
        declarations.clear()
        self.config = load_config(self._directory / "chronos.yaml")
        self.registry = load(self.config)
        self.job = sys.modules[_MODULE].job
        self._schedules = schedules_of(self.config, declared_options(self.config, self.registry.report))
        self.scheduler.tune(self._schedules)
        self.run()

    def restart(self, import_s: float = 0.0) -> None:
        """Replaces the schedulers as a daemon's start would, if its import took ``import_s``."""
        in_file = [schedule for schedule in self._schedules if not schedule.in_code]
        self.scheduler = Scheduler(self.namespace, "daemon", "file", in_file)
        self.scheduler.hold(import_s)
        self.scheduler.tune(self._schedules)
        self.scheduler.release()
        self.stored_schedules = StoredSchedules(import_s)

    def step(self) -> bool:
        """One pass of each scheduler. Returns whether they have done anything."""
        done = self.runner.drive(self.scheduler.run_once())
        assert not done.errors
        waits = [
            self.runner.drive(self.stored_schedules.fire(self.namespace.queue(queue))) for queue in QUEUES
        ]
        return done.has_progress or 0 in waits

    def run(self) -> None:
        while self.step():
            pass

    def make_due(self, ago: int = 0, import_s: float = 0.0) -> int:
        """Makes each hourly schedule due ``ago`` seconds ago, and restarts. Returns that unix time."""
        at = int(self.inspector.server_time()) - ago
        for schedule in self._schedules:
            keys = self.namespace.schedule(schedule.id, schedule.queue)
            self.runner.run(redis_command("MSET", keys.last, at - 3600, keys.last_ms, (at - 3600) * 1000))
        for name, queue in ((name, queue) for name in self._wanted for queue in QUEUES):
            self.runner.run(redis_command("ZADD", self.namespace.queue(queue).due, "XX", at, name))
        self.restart(import_s)
        return at

    def fire(self, ago: int = 0, import_s: float = 0.0) -> int:
        at = self.make_due(ago, import_s)
        self.run()
        return at

    @property
    def info(self) -> ScheduleInfo:
        (info,) = self.inspector.list_schedules().schedules
        return info

    @property
    def tasks(self) -> list[str]:
        return [task.id for queue in QUEUES for task in list_tasks(self.inspector, queue, State.PENDING)]

    @property
    def occurrences(self) -> list[int]:
        return [int(task_id.rpartition(":")[2]) for task_id in self.tasks]
