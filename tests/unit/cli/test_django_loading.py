"""What ``check`` loads of a Django project, and what it says of the rest."""

import json
import textwrap

import pytest

from chronosd.cli.main import main
from tests.support.apps.django_project import IN_MEMORY, write_project

pytestmark = pytest.mark.integration

QUEUEING = """
from functools import partial
from chronosd import handler

task = partial(handler, retry_on=())
"""
JOB = "from shop.queueing import task\n\n@task\ndef job(): ...\n"
MARKS = "open('imported', 'w').close()\n"


@pytest.fixture
def check(tmp_path, monkeypatch, capfd):
    """Writes these files into a project that has one ordinary task, and returns the JSON of ``check``."""
    monkeypatch.chdir(tmp_path)
    for name in ("CHRONOSD_CONFIG", "DJANGO_SETTINGS_MODULE"):
        monkeypatch.delenv(name, raising=False)

    def check(files, settings="", config=""):
        ordinary = "from chronosd import handler\n@handler('ordinary')\ndef ordinary(): ..."
        settings = f"{IN_MEMORY}del TASKS\n{settings}"
        write_project(tmp_path, {"tasks.py": ordinary, "queueing.py": QUEUEING}, settings)
        for name, text in files.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(textwrap.dedent(text))
        yaml = f"redis: redis://127.0.0.1:1\nqueues: [default]\ndjango: mysite.settings\n{config}"
        (tmp_path / "chronos.yaml").write_text(yaml)
        main(["check", "--json"])
        return json.loads(capfd.readouterr().out)

    return check


def kinds(report):
    assert report["problems"] == []
    return set(report["handlers"]) - {"ordinary"}


def warnings(report):
    return [warning["message"] for warning in report["warnings"]]


def test_tasks_are_found_through_the_projects_decorators_and_without_init_files(check):
    report = check(
        {
            "shop/partial.py": JOB,
            "shop/reexported.py": "from shop.queueing import handler\n@handler\ndef job(): ...",
            "shop/feeds/daily/jobs.py": JOB,
            "shop/feeds/tasks.py": "from chronosd import handler\n@handler(every='1h')\ndef job(): ...",
            "shop/by_library.py": "from lib import background\n@background\ndef job(): ...",
            "lib/__init__.py": "from .wrap import background",
            "lib/wrap.py": "import chronosd\nbackground = chronosd.handler(retry_on=())",
            "shop/kinds.py": "from chronosd import Kind\nMAIL = Kind('mail')",
            "shop/mail.py": "from .kinds import MAIL\n@MAIL.handler\ndef send(task): ...",
        }
    )
    modules = ["partial", "reexported", "feeds.daily.jobs", "feeds.tasks", "by_library"]
    assert kinds(report) == {"mail", *(f"shop.{module}.job" for module in modules)}
    assert (list(report["schedules"]), warnings(report)) == (["shop.feeds.tasks.job"], [])


def test_an_app_with_the_name_of_a_test_is_searched(check):
    report = check({"test_runs/jobs.py": JOB}, "INSTALLED_APPS += ['test_runs']")
    assert kinds(report) == {"test_runs.jobs.job"}


def test_a_decorator_from_an_installed_library_is_followed(check):
    files = {
        "env/site-packages/acme/__init__.py": QUEUEING,
        "shop/tasks.py": "import acme",
        "shop/jobs.py": JOB.replace("shop.queueing", "acme"),
    }
    report = check(files, config="pythonpath: [., env/site-packages]")
    assert (kinds(report), warnings(report)) == ({"shop.jobs.job"}, [])


def test_tests_migrations_uploads_and_other_decorators_are_neither_imported_nor_named(check, tmp_path):
    marking_job = JOB + "marked = " + MARKS
    unsearched = ["tests/jobs", "data/test_jobs", "migrations/jobs", "media/upload", "old/jobs"]
    files = {f"shop/{name}.py": marking_job for name in unsearched}
    files["shop/celery_jobs.py"] = marking_job.replace("shop.queueing", "celery")
    settings = "MEDIA_ROOT = BASE_DIR / 'shop/media'\nCHRONOSD_IGNORE_MODULES = ['shop.old']"
    report = check(files, settings)
    assert (kinds(report), warnings(report)) == (set(), [])
    assert not (tmp_path / "imported").exists()


def test_scripts_and_files_outside_the_apps_are_named_but_not_imported(check, tmp_path):
    files = {
        "shop/backfill.py": JOB + MARKS,
        "shop/scripts/repair.py": JOB + "marked = " + MARKS,
        "billing/tasks.py": JOB + "marked = " + MARKS,
        "shop/listed.py": JOB + "print()",
    }
    report = check(files, config="handlers: [shop.listed]")
    assert kinds(report) == {"shop.listed.job"}
    assert not (tmp_path / "imported").exists()
    backfill, repair, billing = warnings(report)
    assert backfill == (
        f"the tasks in {tmp_path}/shop/backfill.py are not loaded: the file may be a script, because line 5"
        " runs at import time; add shop.backfill to handlers, or to CHRONOSD_IGNORE_MODULES in the settings"
    )
    assert "shop/scripts/repair.py are not loaded: the file may be a script" in repair
    assert "billing/tasks.py are not loaded: the file is not part of an app in INSTALLED_APPS" in billing


def test_a_mistake_in_any_module_with_tasks_is_a_problem(check):
    report = check(
        {
            "shop/a_broken.py": JOB + "import nothing",
            "shop/b_invalid.py": JOB + "def (",
            "shop/tasks/__init__.py": "from chronosd import handler\n@handler('ordinary')\ndef first(): ...",
            "shop/c_copy.py": JOB.replace("@task", "@task('ordinary')"),
        }
    )
    broken, invalid, copy = (problem["message"] for problem in report["problems"])
    assert broken.startswith("importing shop.a_broken failed: No module named 'nothing'")
    assert broken.endswith("add shop.a_broken to CHRONOSD_IGNORE_MODULES")
    assert invalid.startswith("importing shop.b_invalid failed: SyntaxError")
    assert copy.startswith("kind 'ordinary' has two handlers")


def test_an_invalid_schedule_in_any_module_is_a_problem(check):
    job = JOB.replace("job()", "job(text)") + "job.schedule('big', every='1h', args={'text': 'x' * 2000})"
    (problem,) = check({"shop/jobs.py": job}, config="max_payload: 1KB")["problems"]
    assert problem["message"].startswith("shop.jobs:job: schedule big: ")


def test_an_ignored_module_may_fail_to_import(check):
    report = check({"shop/jobs.py": JOB + "import nothing"}, "CHRONOSD_IGNORE_MODULES = ['shop.jobs']")
    assert (kinds(report), warnings(report)) == (set(), [])


def test_a_file_that_a_package_hides_is_a_warning(check):
    (hidden,) = warnings(check({"shop/tasks/__init__.py": JOB}))
    assert "shop/tasks.py are not loaded: " in hidden
    assert hidden.endswith("shop/tasks/__init__.py has the same module name; rename one of them")


LIBRARY = "env/site-packages/health"
WITH_LIBRARY = {"settings": "INSTALLED_APPS += ['health']", "config": "pythonpath: [., env/site-packages]"}
FOR_CELERY = "from missing_celery import shared_task\n\n@shared_task\ndef add(): ...\n"


def library(add_on, root=LIBRARY):
    """An app with the layout of django-health-check 3."""
    packages = {f"{root}/{folder}__init__.py": "" for folder in ("", "contrib/", "contrib/celery/")}
    return {**packages, f"{root}/contrib/celery/tasks.py": add_on}


@pytest.mark.parametrize("is_ignored", [False, True])
def test_an_add_on_of_a_library_that_cannot_be_imported_is_a_warning_with_a_remedy(check, is_ignored):
    module = "health.contrib.celery.tasks"
    settings = WITH_LIBRARY["settings"] + f"\nCHRONOSD_IGNORE_MODULES = [{module!r}]" * is_ignored
    report = check(library(FOR_CELERY), settings, WITH_LIBRARY["config"])
    assert kinds(report) == set()
    remedies = [warning.rpartition("; ")[2] for warning in warnings(report)]
    assert remedies == [f"to skip the file, add {module} to CHRONOSD_IGNORE_MODULES"] * (not is_ignored)


def test_an_add_on_of_a_library_is_still_imported(check):
    unseen = "import importlib\ngetattr(importlib.import_module('chronosd'), 'handler')('late')(lambda: 1)"
    report = check(library(unseen), **WITH_LIBRARY)
    assert (kinds(report), warnings(report)) == ({"late"}, [])


@pytest.mark.parametrize(
    "files",
    [
        pytest.param(library("") | {f"{LIBRARY}/tasks.py": FOR_CELERY}, id="directly in the app"),
        pytest.param(library(FOR_CELERY, root="health"), id="not installed"),
        pytest.param(library(FOR_CELERY + "from chronosd import handler\n@handler\ndef f(): ..."), id="ours"),
        pytest.param(library(FOR_CELERY + JOB), id="ours through a decorator"),
    ],
)
def test_any_other_tasks_module_that_cannot_be_imported_is_a_problem(check, files):
    (problem,) = check(files, **WITH_LIBRARY)["problems"]
    assert "No module named 'missing_celery'" in problem["message"]


def test_an_installed_project_is_no_library(check, monkeypatch):
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "health.settings")
    files = library(FOR_CELERY) | {f"{LIBRARY}/settings.py": "from mysite.settings import *"}
    (problem,) = check(files, **WITH_LIBRARY)["problems"]
    assert "No module named 'missing_celery'" in problem["message"]


def test_a_file_that_is_imported_under_another_name_is_not_imported_again(check):
    files = {
        "shop/lib/nightly.py": JOB.replace("@task", "@task(every='1h')"),
        "shop/models.py": "import nightly",
    }
    report = check(files, config="pythonpath: [., shop/lib]")
    assert (list(report["schedules"]), warnings(report)) == (["nightly.job"], [])


def test_a_project_without_a_loaded_task_is_told_which_files_were_left_out(check):
    report = check({"shop/tasks.py": "", "shop/jobs.py": JOB + "print()"})
    no_tasks, why = (problem["message"] for problem in report["problems"])
    assert no_tasks.startswith("no tasks")
    assert "shop/jobs.py are not loaded" in why


URLS = {"mysite/urls.py": "import outside\n" + MARKS, "outside.py": JOB}


def test_the_urlconf_is_imported_and_its_tasks_are_served(check, tmp_path):
    report = check(URLS, "ROOT_URLCONF = 'mysite.urls'")
    assert (kinds(report), warnings(report)) == ({"outside.job"}, [])
    assert report["meaning"]["django"] == "settings mysite.settings; workers import the URLconf mysite.urls"


def test_the_urlconf_is_imported_without_the_driver_of_a_database_that_workers_do_not_use(check):
    report = check(URLS, "ROOT_URLCONF = 'mysite.urls'\nDATABASES['legacy'] = {'ENGINE': 'no.such.driver'}")
    assert (kinds(report), warnings(report)) == ({"outside.job"}, [])


def test_a_setting_turns_the_import_of_the_urlconf_off(check, tmp_path):
    report = check({"mysite/urls.py": MARKS}, "ROOT_URLCONF = 'mysite.urls'\nCHRONOSD_IMPORT_URLCONF = False")
    assert not (tmp_path / "imported").exists()
    assert warnings(report) == []
    assert report["meaning"]["django"] == "settings mysite.settings; workers import no URLconf"


@pytest.mark.parametrize("line", ["import nothing", "raise SystemExit"])
def test_a_urlconf_that_fails_is_a_warning(check, line):
    report = check({"mysite/urls.py": line}, "ROOT_URLCONF = 'mysite.urls'")
    (warning,) = warnings(report)
    assert warning.startswith("importing ROOT_URLCONF ")
    assert "mysite/urls.py:1), so signal receivers that it imports do not run in tasks" in warning


def test_mistakes_in_our_settings_are_named(check):
    settings = """
CHRONOSD_IMPORT_URLCONF = "False"
CHRONOSD_IGNORE_MODULES = "shop.old"
CHRONOSD_IMPORT_URLS = False
CHRONOSD_REDIS_URL = "the project's own"
"""
    assert warnings(check({}, settings)) == [
        "CHRONOSD_IMPORT_URLCONF: expected True or False, got 'False'",
        "CHRONOSD_IGNORE_MODULES: expected a list of modules, got 'shop.old'",
        "chronosd does not read the setting CHRONOSD_IMPORT_URLS (did you mean CHRONOSD_IMPORT_URLCONF?)",
    ]


def test_settings_from_the_environment_are_named_with_those_that_they_override(check, monkeypatch):
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "mysite.web")
    report = check({"mysite/web.py": "from mysite.settings import *"})
    assert report["meaning"]["django"].startswith("settings mysite.web;")
    (warning,) = warnings(report)
    assert warning.startswith("mysite.settings is ignored, because $DJANGO_SETTINGS_MODULE")


def test_an_error_of_settings_from_the_environment_names_them(check, monkeypatch):
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "mysite.web")
    (problem,) = check({"mysite/web.py": "1 / 0"})["problems"]
    assert problem["message"].startswith("setting up mysite.web from $DJANGO_SETTINGS_MODULE raised")


def test_a_cron_without_a_zone_is_refused(check):
    job = "from chronosd import handler\n@handler('job', cron='30 9 * * *')\ndef job(): ..."
    in_file = "schedules: {daily: {kind: ordinary, cron: '30 9 * * *'}}"
    report = check({"shop/jobs.py": job}, "TIME_ZONE = 'Europe/Moscow'", in_file)
    messages = [problem["message"] for problem in report["problems"]]
    assert ["set timezone to Europe/Moscow or UTC" in message for message in messages] == [True, True]


def test_a_cron_keeps_its_times_with_the_zone_utc(check):
    job = "from chronosd import handler\n@handler('job', cron='30 9 * * *', timezone='UTC')\ndef job(): ..."
    in_file = "schedules: {daily: {kind: ordinary, cron: '30 9 * * *', timezone: UTC}}"
    report = check({"shop/jobs.py": job}, "TIME_ZONE = 'Europe/Moscow'", in_file)
    assert {schedule["next_times"][0] % 86_400 / 3600 for schedule in report["schedules"].values()} == {9.5}
