"""``init`` refuses a flag that changes what runs, until its printed remedy has been followed literally."""

import json
import re

import pytest

from tests.unit.contrib.celery.move.test_plan import SECRET, WORKER, Application

pytestmark = pytest.mark.integration

BEAT = "celery -A proj beat"
OWN_FLAG = 'import click\nmain.user_options["worker"].add(click.Option(["--token"]))'


@pytest.fixture
def app(tmp_path):
    return Application(tmp_path)


def lines_in(output):
    return re.findall(r"add to the application: (.*)", output)


def is_refused(app, lines):
    return {line: isinstance(found, str) for line, found in app.plans(lines).items()}


def test_the_printed_lines_give_the_application_what_the_flags_gave_it(app):
    (app.directory / "reports.py").write_text("from proj.celery import main\n@main.task\ndef report(): ...")
    app.configure(imports="json")
    app.env["CELERY_WORKER_SOFT_TIME_LIMIT"] = "1.5"
    commands = (
        "celery --result-backend cache+memory:// -A proj worker --time-limit=2 -I reports"
        " -- task.acks_late=yes",
        f"{BEAT} -S celery.beat:Scheduler --max-interval 7",
    )
    app.configure("\n".join(lines_in(app.refusal(*commands))), imports="json")
    app.init(*commands)
    expected = {
        "result_backend": "cache+memory://",
        "task_time_limit": 2,
        "task_soft_time_limit": 1.5,
        "imports": ["json", "reports"],
        "task_acks_late": True,
        "beat_scheduler": "celery.beat:Scheduler",
        "beat_max_loop_interval": 7,
    }
    code = f"import json, proj.celery as p; print(json.dumps([p.main.conf[name] for name in {[*expected]}]))"
    assert json.loads(app.python("-c", code).stdout) == [*expected.values()]


DJANGO = """
import os
os.environ["DJANGO_SETTINGS_MODULE"] = "proj.settings"
main = Celery("proj")
main.config_from_object("django.conf:settings", namespace="CELERY")
"""


@pytest.mark.django_celery_beat
def test_a_django_project_gets_lines_for_its_settings_and_may_spell_out_an_alias(app):
    command, settings = f"{WORKER} -B --scheduler django --time-limit=2", app.directory / "proj/settings.py"
    app.configure(DJANGO)
    settings.write_text("INSTALLED_APPS = ['django_celery_beat']\n")
    lines = lines_in(app.refusal(command))
    assert sorted(lines) == ['CELERY_BEAT_SCHEDULER = "django"', "CELERY_TASK_TIME_LIMIT = 2"]
    settings.write_text(settings.read_text() + "\n".join(lines))
    spelled_out = command.replace("django", "django_celery_beat.schedulers.DatabaseScheduler")
    assert is_refused(app, [spelled_out]) == {spelled_out: False}
    app.init(command)
    app.env["CHRONOSD_REDIS_URL"] = SECRET
    checked = app.run("check", "--json")
    assert (checked.returncode, "entries of django_celery_beat" in checked.stdout) == (0, False)


def test_only_a_flag_that_changes_what_runs_is_refused(app):
    app.configure(OWN_FLAG, task_soft_time_limit=30)
    expected = {
        f"{WORKER} --soft-time-limit 30.0": False,
        f"{WORKER} --soft-time-limit 31": True,
        f"{WORKER} --soft-time-limit 0": True,
        f"{WORKER} --soft-time-limit 31 -P gevent": False,
        f"{WORKER} --time-limit 0": False,
        f"{WORKER} --time-limit 5 -P threads": False,
        f"{WORKER} --time-limit 5 -P gevent": True,
        f"{WORKER} --time-limit inf": True,
        f"{WORKER} --scheduler celery.beat:Scheduler": False,
        f"{WORKER} --scheduler celery.beat:Scheduler -B": True,
        f"{WORKER} --scheduler celery.beat.PersistentScheduler -B": False,
        f"{WORKER} -I proj.celery": False,
        f"{WORKER} --purge": True,
        f"{WORKER} --token 1": True,
        f"{WORKER} -P proj:Pool": True,
        f"{WORKER} -- .concurrency=3": True,
        f"{WORKER} -- no.such=3": True,
        f"{WORKER} -E -O fair --prefetch-multiplier 1 -s file --uid app -n name": False,
        "celery --config proj -A proj worker": True,
        "CELERY_CONFIG_MODULE=proj celery --config proj -A proj worker": False,
    }
    assert is_refused(app, expected) == expected


def test_workers_that_differ_get_no_line_that_would_apply_to_all(app):
    output = app.refusal(f"{WORKER} -Q a --time-limit 5", f"{WORKER} -Q b --time-limit 60", f"{WORKER} -Q c")
    assert lines_in(output) == []
    assert re.findall(r"of (worker \d).*@task\((.*)\)", output) == [
        ("worker 1", "time_limit=5"),
        ("worker 2", "time_limit=60"),
    ]
    output = app.refusal(f"{WORKER} -Q a --time-limit 5", f"{WORKER} -Q b -P solo", BEAT)
    assert lines_in(output) == ["main.conf.task_time_limit = 5"]


def test_a_refusal_repeats_no_secret(app):
    app.configure(OWN_FLAG)
    settings = """broker.password=hunter2 'broker.transport_options=(json){"token": "hunter2"}'"""
    output = app.refusal(f"celery --result-backend {SECRET} -A proj worker --token hunter2 -- {settings}")
    parts = {"--result-backend", "--token", "broker.password", "broker.transport_options"}
    assert set(re.findall(r"^  (\S+):", output, re.MULTILINE)) == parts
    assert "hunter2" not in output
