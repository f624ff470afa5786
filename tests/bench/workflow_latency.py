"""The part `latency` of tests.bench.workflows: median milliseconds from the call to the result, beside peers.

All handlers are empty, and every queue has its default settings. DBOS needs PostgreSQL's programs, and the
extra `databases`. No server syncs to disk.
"""

import json
import os
import subprocess
import tempfile
from contextlib import contextmanager
from pathlib import Path

from chronosd import Client
from tests.bench import peer_setup
from tests.bench.workflow_code import chronosd_app
from tests.support.daemons.daemon import Daemon
from tests.support.servers.databases import database

CODE = Path(__file__).with_name("workflow_code")


@contextmanager
def own_server():
    with (
        tempfile.TemporaryDirectory(prefix="chronosd-workflows-") as folder,
        peer_setup.server(Path(folder), aof=False) as port,
    ):
        yield Path(folder), f"redis://127.0.0.1:{port}"


def on_defaults(measure, **settings):
    config = {"handlers": [chronosd_app.__name__], "queues": ["default", "other"], "workers": "auto"}
    config |= {"concurrency": "auto", "log": {"level": "warning"}, "forward_interval": "100ms", **settings}
    with (
        own_server() as (folder, url),
        Daemon(folder / "daemon", redis_url=url, namespace="chronos", config=config) as daemon,
        Client(url, timeout=60) as client,
    ):
        daemon.start()
        return measure(client)


def _printed(python, program, url):
    env = os.environ | {"BENCH_URL": url}
    done = subprocess.run(
        [python, program], cwd=CODE, env=env, stdout=subprocess.PIPE, timeout=600, check=True
    )
    return json.loads(done.stdout.splitlines()[-1])


def _of_celery():
    python = peer_setup.interpreter("celery")
    with own_server() as (_, url):
        worker = subprocess.Popen(
            [python, "-m", "celery", "-A", "celery_app", "worker"],
            cwd=CODE,
            env=os.environ | {"BENCH_URL": url},
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        try:
            return _printed(python, "celery_app.py", url)
        finally:
            peer_setup.end(worker)


def _of_dbos():
    python = peer_setup.environment("dbos", ["dbos"])
    with database("postgresql") as postgresql:
        return _printed(python, "dbos_app.py", f"postgresql://shop@/postgres?host={postgresql.folder}")


def latency():
    columns = {"chronosd": on_defaults(chronosd_app.measure), "DBOS": _of_dbos(), "Celery": _of_celery()}
    print(f"{'milliseconds':30}", *(f"{name:>9}" for name in columns))
    for shape in columns["chronosd"]:
        print(f"{shape:30}", *(f"{times.get(shape, '-'):>9}" for times in columns.values()))
    print("with forward_interval: 2s")
    for shape, ms in on_defaults(chronosd_app.measure_wakes, forward_interval="2s").items():
        print(f"{shape:30} {ms:>9}")
