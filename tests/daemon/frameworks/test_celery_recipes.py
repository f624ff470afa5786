"""The recipes of the page "celery-porting": its examples are one module, and its sessions one doctest."""

import pytest

from tests.support.manual.documents import blocks
from tests.support.waiting import wait_until


def unnamed(language):
    """The blocks that name a file belong to test_task_table.py and test_rq_recipes.py."""
    return [block for block in blocks("celery-porting", language) if not block.startswith("# ")]


@pytest.mark.slow
def test_every_recipe_does_what_the_page_says(project, client):
    app = project("celery-porting", unnamed("yaml"))
    app.append("app/tasks.py", "\n".join(unnamed("python")))
    app.append("session.txt", "\n".join([">>> from app.tasks import *", *blocks("celery-porting", "pycon")]))
    app.append("chronos.yaml", "kill_grace: 1m\n")  # a busy machine must not turn the soft limit into a kill
    one = app.daemon.start()

    def wait_for_log(text):
        wait_until(lambda: text in one.log_text(), what=text)

    def cleans_up_at_its_timeout():
        task = client.enqueue("app.tasks.convert", {"seconds": 600}, queue="slow")
        wait_until(lambda: client.status(task).done)
        return "removing temporary files" in one.log_text()

    wait_until(cleans_up_at_its_timeout)  # the timeout may come before the `try`
    app.python("-m", "doctest", "session.txt")
    assert "hourly-sum" in one.run_command("schedule", "ls").stdout
    assert one.run_command("schedule", "run", "app.tasks.clean_up").returncode == 0
    for text in (
        "exported 3 rows",
        "cleaned up",
        "job returned 4",
        "app.tasks.convert failed with {'seconds': 600}",
    ):
        wait_for_log(text)
    (logged,) = one.log_records("exported 3 rows")
    assert f"{logged['task_id']} exported 3 rows" in (one.directory / "audit.log").read_text()
    assert one.stop() == 0
