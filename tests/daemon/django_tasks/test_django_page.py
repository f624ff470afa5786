"""The examples of the page "Tasks" in Django's documentation, as they stand in its sources."""

import os
import re
import textwrap
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.apps.django_project import manage, run_in_project, write_project
from tests.support.daemons.daemon import Daemon

MODELS = """
from django.db import models

class Thing(models.Model):
    num = models.IntegerField()
"""


def examples() -> list[str]:
    """The blocks of code on the page."""
    text = (Path(os.environ["DJANGO_SOURCES"]) / "docs" / "topics" / "tasks.txt").read_text()
    blocks = re.findall(r"(?:::|code-block:: pycon)\n\n((?:    .*\n|\n)+)", text)
    return [textwrap.dedent(block) for block in blocks]


def having(*words: str) -> str:
    """The only example with these words."""
    (found,) = (block for block in examples() if all(word in block for word in words))
    return found


@pytest.mark.slow
@pytest.mark.django_sources
def test_the_examples_of_djangos_page_on_tasks_run_in_a_daemon(daemon: Callable[..., Daemon]) -> None:
    one = daemon(config={"django": "mysite.settings", "handlers": {}, "queues": ["default", "emails"]})
    imports = "from django.tasks import task\nfrom shop.models import Thing\n"
    files = {
        "models.py": MODELS,
        "tasks.py": having("@task\n", "def email_users"),
        "urgent.py": having("@task(priority=2"),
        "context.py": having("takes_context"),
        "dictionary.py": imports + having("@task()\ndef double_dictionary"),
        "things.py": imports + having("def my_task").partition("\nwith transaction")[0],
    }
    write_project(one.directory, files)
    assert manage(one, "-m", "django", "migrate", "--run-syncdb").returncode == 0
    one.start()
    found = run_in_project(
        one,
        f"""
import time
from datetime import datetime
from django.tasks import default_task_backend
from shop import context, dictionary, tasks, things, urgent
from shop.models import Thing

def ended(result):
    while not result.is_finished:
        time.sleep(0.01)
        result.refresh()
    return result

found = {{}}
for module in (tasks, urgent, context):
    email_users = module.email_users
{textwrap.indent(having("result = email_users.enqueue("), "    ")}
    result_id = ended(result).id
{textwrap.indent(having("result = email_users.get_result(result_id)"), "    ")}
{textwrap.indent(having("result = default_task_backend.get_result(result_id)"), "    ")}
    found[module.__name__] = [result.status, result.return_value, result.attempts, result.task == email_users]

try:
    tasks.email_users.enqueue(datetime.now())
except TypeError as error:
    found["not JSON"] = str(error)

result = ended(dictionary.double_dictionary.enqueue((1, 2, 3)))
found["dictionary"] = [result.status, result.errors[0].exception_class.__name__, result.errors[0].traceback]

my_task = things.my_task
enqueue, sent = default_task_backend.enqueue, []
type(default_task_backend._connections["default"]).enqueue = lambda *a, **k: sent.append(enqueue(*a[1:], **k))
{having("transaction.on_commit(partial(")}
found["committed"] = [ended(result).status for result in sent]
""",
    )
    for module in ("tasks", "urgent", "context"):
        assert found.pop(f"shop.{module}") == ["SUCCESSFUL", 1, 1, True]
    assert "datetime" in found.pop("not JSON")
    status, error, traceback = found.pop("dictionary")
    assert (status, error) == ("FAILED", "TypeError")
    assert re.match("TypeError: .*unhashable type: 'list'", traceback.splitlines()[-1])  # longer since 3.14
    assert found == {"committed": ["SUCCESSFUL"]}
