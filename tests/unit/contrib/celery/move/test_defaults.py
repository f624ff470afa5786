"""The file that ``init`` writes means what Celery's own command makes of the flags, or of their absence."""

import json
import logging
import os
import re
import shlex
from importlib.metadata import version

import pytest

from chronosd.config.cpus import usable_cpus
from chronosd.config.load import parse
from chronosd.config.pools import pool_of
from tests.unit.contrib.celery.move.test_plan import WORKER, Application

pytestmark = pytest.mark.integration

# The attributes of the worker that Celery's command has built, just before it would connect.
ASK_CELERY = """
import json, os, sys
from celery import maybe_patch_concurrency
maybe_patch_concurrency()
from celery.__main__ import main
from celery.apps.worker import Worker

def start(worker):
    names = "autoscale concurrency loglevel max_memory_per_child max_tasks_per_child"
    found = {name: getattr(worker, name, None) for name in [*names.split(), "pool_start_method"]}
    found |= {name: getattr(worker, name) for name in ("soft_time_limit", "time_limit")}
    found["pool"] = worker.pool_cls.__module__.rpartition(".")[2].replace("thread", "threads")
    found["queues"] = sorted(queue.name for queue in worker.app.amqp.queues.consume_from.values())
    found["beat"] = bool(worker.beat)
    found["directory"] = os.getcwd()
    print(json.dumps(found), flush=True)
    os._exit(0)

Worker.start = start
sys.argv[0] = "celery"
main()
"""

TRANSLATED = """
import json
from celery.bin.celery import celery
from chronosd.contrib.celery.settings import FLAGS, SETTINGS, Key, Setting

names = [option.name for option in (*celery.params, *celery.commands["worker"].params)]
rules = {name: FLAGS.get(name) for name in names}
rules |= {name: SETTINGS[rule.name] for name, rule in rules.items() if isinstance(rule, Setting)}
print(json.dumps([name for name, rule in rules.items() if isinstance(rule, Key)]))
"""


def capacity(celery, config):
    """``workers: auto`` differs on purpose: it counts only the CPUs that the daemon may use."""
    if celery["autoscale"]:
        return celery["autoscale"][0]
    if celery["pool"] == "solo":
        return 1
    is_auto = not config.has_key("workers") and celery["concurrency"] == os.cpu_count()
    return usable_cpus() if is_auto else celery["concurrency"]


QUEUES = (lambda config: sorted(config.queues), lambda celery, _: celery["queues"])
ROWS = {
    # flag: what the file means, and what it must mean for the attributes of Celery's worker
    "autoscale": (
        lambda config: config.min_workers,
        lambda celery, _: celery["autoscale"] and max(celery["autoscale"][1], 1),
    ),
    "beat": (lambda config: config.beat, lambda celery, _: celery["beat"]),
    "concurrency": (lambda config: pool_of(config).capacity, capacity),
    "exclude_queues": QUEUES,
    "loglevel": (
        lambda config: config.root_level.upper(),
        lambda celery, _: logging.getLevelName(min(celery["loglevel"], logging.ERROR)),  # the highest here
    ),
    "max_memory_per_child": (
        lambda config: config.recycle.max_memory,
        lambda celery, _: (celery["max_memory_per_child"] or 0) * 1024 * (celery["pool"] == "prefork"),
    ),
    "max_tasks_per_child": (
        lambda config: config.recycle.max_tasks,
        lambda celery, _: (celery["max_tasks_per_child"] or 0) * (celery["pool"] == "prefork"),
    ),
    "pool": (lambda config: pool_of(config).worker_pool, lambda celery, _: celery["pool"]),
    "pool_start_method": (
        lambda config: config.preload,
        lambda celery, _: celery["pool_start_method"] != "spawn",
    ),
    "queues": QUEUES,
    "workdir": (lambda config: list(config.pythonpath), lambda celery, _: [celery["directory"]]),
}
"""``--app`` has no default: see test_plan.py for the error without it."""

SETTINGS = {
    "no settings": {},
    "settings": {
        "worker_concurrency": 3,
        "worker_max_memory_per_child": 200_000,
        "worker_max_tasks_per_child": 7,
        "task_queues": {"mail": {}, "reports": {}},
        "task_default_queue": "mail",
        "beat_schedule": {"poll": {"task": "fetch", "schedule": 5}},
    },
    "threads": {"worker_pool": "threads", "worker_max_tasks_per_child": 7},
}
FLAGS = [
    "--autoscale=1,4",
    "--autoscale=4,2 -c 9 --max-tasks-per-child 0 --max-memory-per-child 0",
    "--autoscale ' 3' -X reports -l Info",
    "-c 0 -P prefork -l critical --max-tasks-per-child 010",
    "-c 2 -c5 -Q reports -Q mail,other -B --max-memory-per-child=100_000",
    "-c +4 -P threads -Q mail,reports,mail -X mail --max-tasks-per-child 5",
    "-Bc4 -Psolo -Q paper",
    "-P processes -c 00",
]
"""They override the settings below, or yield to them."""
OVERRIDDEN = """
from kombu import Queue

main.conf.task_queues = [Queue("mail"), Queue("reports", alias="paper")]
"""
if tuple(map(int, version("celery").split(".")[:2])) >= (5, 7):
    SETTINGS["since 5.7"] = {"worker_concurrency": "auto", "worker_pool_start_method": "spawn"}
    FLAGS += ["-c AUTO --pool-start-method spawn -X paper"]


def printed(app, *words):
    ended = app.python(*words)
    assert ended.returncode == 0, ended.stderr
    return json.loads(ended.stdout.splitlines()[-1])


def ask_celery(app, command):
    return printed(app, "-c", ASK_CELERY, *shlex.split(command)[1:])


def compare(app, command):
    celery = ask_celery(app, command)
    app.init(command)
    config = parse(app.file.read_text(), source="chronos.yaml", base=app.directory, env=app.env)
    found = {flag: in_file(config) for flag, (in_file, _) in ROWS.items()}
    assert found == {flag: in_celery(celery, config) for flag, (_, in_celery) in ROWS.items()}


def test_each_translated_flag_has_a_row(tmp_path):
    assert set(printed(Application(tmp_path), "-c", TRANSLATED)) - {"app"} <= ROWS.keys()


@pytest.mark.parametrize("settings", SETTINGS.values(), ids=SETTINGS)
def test_an_absent_flag_has_celerys_default(tmp_path, settings):
    app = Application(tmp_path)
    app.configure(**settings)
    compare(app, WORKER)


@pytest.fixture
def app(tmp_path):
    app = Application(tmp_path)
    app.configure(OVERRIDDEN, **SETTINGS["settings"])
    return app


@pytest.mark.parametrize("flags", FLAGS)
def test_a_flag_means_what_it_means_to_celery(app, flags):
    compare(app, f"{WORKER} {flags}")


@pytest.mark.parametrize(
    "variables",
    [
        {"AUTOSCALE": "2,6", "QUEUES": "reports", "LOGLEVEL": "debug", "MAX_MEMORY_PER_CHILD": "90000"},
        {"CONCURRENCY": "5", "POOL": "threads", "EXCLUDE_QUEUES": "reports"},
        {"CONCURRENCY": "0", "MAX_TASKS_PER_CHILD": "2", "QUEUES": ""},
    ],
)
def test_the_variable_of_a_flag_means_what_it_means_to_celery(app, variables):
    app.env |= {f"CELERY_WORKER_{name}": value for name, value in variables.items()}
    compare(app, WORKER)


def test_the_directory_is_that_of_celery(app):
    (app.directory / "src").mkdir()
    (app.directory / "proj").rename(app.directory / "src/proj")
    compare(app, "celery --workdir src -A proj worker")


def test_the_printed_lines_set_the_time_limits_that_celery_reads_from_the_flags(app):
    command = f"{WORKER} --time-limit 1e3 --soft-time-limit .5"
    with_flags = ask_celery(app, command)
    lines = re.findall(r"main\.conf\.task_.*", app.refusal(command))
    app.configure("\n".join([OVERRIDDEN, *lines]), **SETTINGS["settings"])
    assert ask_celery(app, WORKER) == with_flags


def test_a_space_that_celery_takes_as_part_of_a_queues_name_is_reported(app):
    command = f"{WORKER} -Q 'mail, reports'"
    assert ask_celery(app, command)["queues"] == [" reports", "mail"]
    keys, output = app.init(command)
    assert keys["queues"] == ["mail", "reports"]
    assert "did not apply to the queue reports" in " ".join(output.split())


def test_it_says_that_the_file_does_not_follow_the_variables_of_autoscale(app):
    _, output = app.init(f"{WORKER} --autoscale=${{MIN:-1}},${{MAX:-4}}")
    assert re.search(r"--autoscale +the file does not follow", output)
