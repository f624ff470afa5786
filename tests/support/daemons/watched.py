"""Runs the passes of ``alerts`` for a real daemon, without waiting for their interval."""

import json
from pathlib import Path

from chronosd.config.load import parse
from chronosd.inspector.alerts.watch import run_pass
from chronosd.ipc.alerts import PassSpec


class Watched:
    """A daemon, with the state of its alerts that its supervisor would keep from one pass to the next."""

    def __init__(self, daemon, urls, keys):
        self.daemon, self.memory, self.error, self.failure = daemon, {}, "", ""
        self.redis_url = daemon.redis_url
        alerts = json.dumps({"to": urls, **keys})
        text = f"{daemon.config_path.read_text()}alerts: {alerts}"
        self._config = parse(text, source="chronos.yaml", base=Path(daemon.directory), env={})

    def run(self, passes=1):
        for _ in range(passes):
            report = run_pass(
                PassSpec(self._config, self.redis_url, self.daemon.ask("measures"), self.memory)
            )
            self.memory, self.error = json.loads(json.dumps(report.memory)), report.error
            self.failure = report.failure
