"""The memory of a Django project with periodic tasks: `python -m tests.bench.beat`.

The project is that of `django-admin startproject`, with django-celery-beat and a task that queries SQLite. It
runs with two worker processes, in an environment that has only its packages and chronosd's dependencies. A
figure is the PSS of all processes but the server, in MiB, after RUNS periodic tasks: the median of rounds in
which the deployments take turns. The exit code is 1 unless `beat: true` needs less than Celery.
"""

import argparse
import os
import statistics
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

import psutil

import chronosd
from tests.bench.peer_costs import PACKAGES, write_metadata
from tests.bench.peer_setup import OURS, end, environment, server
from tests.support.waiting import wait_until

RUNS = 15

_DAEMON, _WORKER, _BEAT = "chronosd run", "celery -A mysite.tasks worker -c 2", "celery -A mysite.tasks beat"
WITH_KEY, ON_CELERY = "chronosd with beat: true", "celery worker and celery beat"
DEPLOYMENTS = {WITH_KEY: [_DAEMON], "chronosd and celery beat": [_DAEMON, _BEAT], ON_CELERY: [_WORKER, _BEAT]}

_TASKS = """
from celery import Celery

app = Celery("mysite", broker={url!r})
app.conf.broker_transport = {transport!r}
app.conf.beat_scheduler = "django"
app.conf.beat_schedule = dict(often=dict(task="mysite.tasks.count_users", schedule=1))

@app.task
def count_users():
    from django.contrib.auth.models import User

    with open("runs", "a") as runs:
        print(User.objects.count(), file=runs)
"""

_CONFIG = """
redis: {url}
queues: [celery]
celery: mysite.tasks:app
workers: 2
beat: {beat}
"""


def write_project(python, folder, url, commands):
    subprocess.run([python, "-m", "django", "startproject", "mysite", folder], check=True)
    with (folder / "mysite/settings.py").open("a") as settings:
        settings.write('DEBUG = False\nINSTALLED_APPS += ["django_celery_beat"]\n')
    transport = "chronosd.contrib.celery:Transport" if _DAEMON in commands else None
    (folder / "mysite/tasks.py").write_text(_TASKS.format(url=url, transport=transport))
    (folder / "chronos.yaml").write_text(_CONFIG.format(url=url, beat=str(_BEAT not in commands).lower()))
    (folder / "runs").touch()
    write_metadata(folder)


def pss_mib(python, commands):
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="beat-")))
        port = stack.enter_context(server(folder, aof=False))
        write_project(python, folder, f"redis://127.0.0.1:{port}/0", commands)
        env = {
            "DJANGO_SETTINGS_MODULE": "mysite.settings",
            "PYTHONPATH": os.pathsep.join(map(str, [folder, Path(chronosd.__file__).parents[1]])),
            "RUNTIME_DIRECTORY": str(folder / "run"),
        }
        subprocess.run([python, "manage.py", "migrate", "-v0"], cwd=folder, env=env, check=True)
        log = stack.enter_context((folder / "log").open("wb"))
        options = {"cwd": folder, "env": env, "stdout": log, "stderr": log, "start_new_session": True}
        parents = []
        for command in commands:
            parents.append(subprocess.Popen([python, "-m", *command.split()], **options))
            stack.callback(end, parents[-1])

        def has_run():
            if any(parent.poll() is not None for parent in parents):
                raise RuntimeError(f"a process exited: {(folder / 'log').read_text()[-1500:]}")
            return (folder / "runs").read_text().count("\n") >= RUNS

        wait_until(has_run, what="the periodic tasks")
        processes = [psutil.Process(parent.pid) for parent in parents]
        processes += [child for process in processes for child in process.children(recursive=True)]
        return sum(process.memory_full_info().pss for process in processes) / 2**20


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repeat", type=int, default=3, help="the number of rounds (3)")
    repeat = parser.parse_args().repeat
    if repeat < 1:
        parser.error("--repeat must be at least 1")
    python = environment("django-beat", [*PACKAGES[OURS], *PACKAGES["celery"], "django-celery-beat"])
    rounds = [
        {name: pss_mib(python, commands) for name, commands in DEPLOYMENTS.items()} for _ in range(repeat)
    ]
    medians = {name: statistics.median(figures[name] for figures in rounds) for name in DEPLOYMENTS}
    for name, median in medians.items():
        print(f"{name}: {median:.0f} MiB (rounds: {', '.join(f'{figures[name]:.0f}' for figures in rounds)})")
    return int(medians[WITH_KEY] >= medians[ON_CELERY])


if __name__ == "__main__":
    sys.exit(main())
