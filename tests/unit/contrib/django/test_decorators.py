"""Which modules declare tasks, judged by their source code."""

from pathlib import Path

import pytest

from chronosd.contrib.django.decorators import Source, declaring_tasks

PARTIAL = "import functools\nfrom chronosd import handler\ntask = functools.partial(handler, retry_on=())"
JOB = "\ndef job(): ..."


def examine(jobs, queueing=PARTIAL, init=""):
    """The module ``shop.feeds.jobs`` if it declares tasks, else None."""
    texts = {"shop/feeds/jobs.py": jobs, "shop/__init__.py": init, "shop/queueing.py": queueing}
    sources = [
        Source(
            name.removesuffix(".py").removesuffix("/__init__").replace("/", "."), Path(name), text.encode()
        )
        for name, text in texts.items()
    ]
    return sources[0] if sources[0] in declaring_tasks(sources) else None


@pytest.mark.parametrize(
    "queueing",
    [
        PARTIAL,
        "from chronosd import handler as task",
        "from chronosd import *\ntask = handler",
        "import chronosd as c\ntask: object = c.handler(retry_on=())",
        "def task(func):\n from chronosd import handler\n return handler(func)",
        "from chronosd import handler\ndef task(f): return inner(f)\ndef inner(f): return handler(f)",
        "from chronosd import handler\nclass Q:\n def add(self, f): return handler(f)\ntask = Q().add",
        "if NEW:\n from chronosd import handler as task\nelse:\n from celery import shared_task as task",
        "from django.tasks import task",
    ],
)
def test_a_decorator_is_followed_however_it_is_made(queueing):
    assert examine(f"from shop.queueing import task\n@task{JOB}", queueing)


@pytest.mark.parametrize(
    "jobs",
    [
        f"from ..queueing import task as background\n@background(queue='a'){JOB}",
        f"from .. import queueing\n@queueing.task{JOB}",
        f"from .. import task\n@task{JOB}",
        f"import shop.queueing\n@shop.queueing.task{JOB}",
        f"from shop.queueing import *\n@task{JOB}",
        f"from shop import task\nslow = task(timeout='1h')\n@slow{JOB}",
        f"from shop import task{JOB}\nlater = task(job)",
        "from shop import task, mail\nlater = task(mail.send)",
        f"from shop import task{JOB}\nfor name in 'ab':\n task(name)(job)",
        "from shop import task\nif True:\n @task\n async def job(): ...",
        "from shop import task\nclass Jobs:\n @staticmethod\n @task\n def job(): ...",
    ],
)
def test_a_declaration_is_found_however_it_is_written(jobs):
    assert examine(jobs, init="from .queueing import *").script_line is None


@pytest.mark.parametrize(
    "jobs",
    [
        "from shop.queueing import task",
        f"from huey import task  # not shop.queueing\n@task(){JOB}",
        f"from shop.queueing import task\n# @task{JOB}",
        f"from shop.queueing import task\ndef logged(task): return task\n@logged{JOB}",
        "from shop.queueing import task\ndef later():\n @task\n def job(): ...",
        "from shop.queueing import task\nif __name__ == '__main__':\n @task\n def job(): ...",
        f"from chronosd import Kind\nK = Kind('k')\ndef audit(f): enqueue(K)\n@audit{JOB}",
    ],
)
def test_a_module_that_only_mentions_a_decorator_declares_nothing(jobs):
    assert examine(jobs) is None


@pytest.mark.parametrize(
    ("lines", "script_line"),
    [
        ("job.enqueue()", 4),
        ("for user in users: job(user)", 4),
        ("try:\n main()\nfinally: pass", 5),
        ("if __name__ == '__main__': main()", None),
        ("job.schedule('nightly', cron='0 3 * * *')\npost_save.connect(job)\nlog = getLogger()", None),
    ],
)
def test_work_at_the_top_level_marks_a_script(lines, script_line):
    assert examine(f"from shop.queueing import task\n@task{JOB}\n{lines}").script_line == script_line


@pytest.mark.parametrize(
    "script",
    [
        "from shop.queueing import app\nsent = app.send('job')",
        "from shop.queueing import app\ndef main(): app.send('job')\nmain()",
    ],
)
def test_a_call_that_need_not_declare_a_task_marks_a_script(script):
    queueing = "from chronosd import handler\nclass App:\n def task(self, f): return handler(f)\napp = App()"
    assert examine(script, queueing).script_line == len(script.splitlines())


def test_a_script_that_enqueues_a_task_declares_nothing():
    queueing = "from chronosd import handler\nfrom shop.mail import send\nlater = handler(send)"
    assert examine("from shop.queueing import later\nlater.enqueue()", queueing) is None
