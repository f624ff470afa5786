"""An application whose handlers have known shares, for each way in which a worker runs tasks.

Each handler times its own two lines, and appends the result to the file ``truth``.
"""

from pathlib import Path

from tests.support.apps.django_project import run_in_project, write_project
from tests.support.daemons.daemon import Daemon
from tests.support.daemons.fork_server import run
from tests.support.waiting import LONG_S

COMPUTES, WAITS = "while clock() < until: pass", "sleep(0.04)"
_BODY = f"""
import asyncio, os, time
from time import monotonic as clock

def record(began_at, computed_at):
    row = began_at, computed_at, clock()
    with open("truth", "a") as file:
        print(*row, file=file)

def work(secret):
    while not os.path.exists("end"):
        until = (began_at := clock()) + 0.02
        {COMPUTES}
        computed_at = clock()
        time.{WAITS}
        record(began_at, computed_at)

async def branch(secret):
    while not os.path.exists("end"):
        until = (began_at := clock()) + 0.02
        {COMPUTES}
        computed_at = clock()
        await asyncio.{WAITS}
        record(began_at, computed_at)
"""
_SYNC = "def job(secret):\n    work(secret)\n"
_GATHER = "async def job(secret):\n    await asyncio.gather(branch(secret), asyncio.sleep(0))\n"
_TO_THREAD = "async def job(secret):\n    await asyncio.to_thread(work, secret)\n"
_NATIVE = "from chronosd import handler\n@handler('job')\n"
_CELERY = """from celery import Celery
app = Celery("shop")
app.conf.update(broker_transport="chronosd.contrib.celery:Transport", task_default_queue="default")
@app.task(name="job")
"""
_HANDLERS = {"handlers": ["handlers"]}
_ON_CELERY = {"handlers": {}, "celery": "handlers:app"}
SETUPS = {
    "threads": (_NATIVE + _SYNC, _HANDLERS),
    "main thread": (
        _NATIVE + _SYNC,
        _HANDLERS | {"pools": {"solo": {"queues": ["default"], "concurrency": 1}}},
    ),
    "gather": (_NATIVE + _GATHER, _HANDLERS),
    "to_thread": (_NATIVE + _TO_THREAD, _HANDLERS),
    "gevent": (_CELERY + _SYNC, _ON_CELERY | {"worker_pool": "gevent"}),
    "celery": (_CELERY + _SYNC, _ON_CELERY | {"concurrency": 1}),
    "django": (
        "from django.tasks import task\n@task\n" + _SYNC,
        {"handlers": {}, "django": "mysite.settings", "queues": ["default", "emails"]},
    ),
}
"""The end of the application's source, and the keys of chronos.yaml."""
SECRET = "an argument that no profile shows"


def start_job(daemon: Daemon, setup: str, body: str = _BODY) -> None:
    """Starts a daemon with one task, which runs until the file ``end`` exists."""
    source, keys = SETUPS[setup]
    daemon.write_config(keys)
    daemon.write_handlers(body + source)
    write_project(daemon.directory, {"tasks.py": body + source})
    daemon.start()
    if setup == "django":
        run_in_project(daemon, f"from shop.tasks import job\nfound = job.enqueue({SECRET!r}).id")
    else:
        call = "delay" if "celery" in keys else "enqueue"
        ended = run(
            "-c",
            f"import handlers; handlers.job.{call}({SECRET!r})",
            cwd=daemon.directory,
            env=daemon.environment,
            timeout_s=LONG_S,
        )
        assert ended.returncode == 0, ended.stderr


def true_shares(directory: Path, since: float) -> tuple[float, float]:
    """The shares of the lines `COMPUTES` and `WAITS` since a monotonic instant, by the handler's clock."""
    rows = [[*map(float, line.split())] for line in (directory / "truth").read_text().splitlines()]
    began_at, computed_at, waited_at = zip(*(row for row in rows if row[0] >= since), strict=True)
    total_s = waited_at[-1] - began_at[0]
    return (sum(computed_at) - sum(began_at)) / total_s, (sum(waited_at) - sum(computed_at)) / total_s
