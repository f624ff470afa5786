"""The application of the page "django", and functions in other projects."""

import json

import pytest

from tests.daemon.frameworks.conftest import poll
from tests.support.apps.django_project import IN_MEMORY, manage, run_in_project, write_project
from tests.support.manual.documents import blocks
from tests.support.waiting import LONG_S

FURTHER_TASKS = """
@handler(retention="1h")
async def count_users() -> int:
    return await User.objects.acount()
"""
WRITING_TASK = """
from django.db import connection

@handler(max_retry=0, retention="1h")
def rename(n: int) -> bool:
    _, is_new = User.objects.update_or_create(username=f"user{n}", defaults={"first_name": "Ada"})
    assert connection.close_at is None, "closing it could release the lock of another thread"
    return is_new
"""
FURTHER_TESTS = """
from chronosd import InvalidTask
from chronosd.testing import Succeeded, run, run_async
from django.db import transaction
from shop.tasks import count_users, welcome

class FurtherTests(TestCase):
    def setUp(self):
        self.tasks = self.enterContext(connect(RecordingClient(inline=True)))
        self.user = User.objects.create_user("bob", "b@b.c")

    def test_sync(self):
        assert run(welcome.bind(self.user.pk)) == Succeeded(b'"b@b.c"')
        assert count_users.enqueue().result() == 1

    async def test_async(self):
        assert await run_async(count_users.bind()) == Succeeded(b"1")
        assert await (await welcome.aenqueue(self.user.pk)).aresult() == "b@b.c"

    def test_rollback(self):
        with self.captureOnCommitCallbacks(execute=True), transaction.atomic():
            welcome.using(transaction="default").enqueue(self.user.pk)
            transaction.set_rollback(True)
        assert not self.tasks.enqueued

    def test_mistakes(self):
        with self.assertRaisesRegex(InvalidTask, "user_id"):
            welcome.enqueue(self.user)
        with self.assertRaisesRegex(InvalidTask, "'other' is not in DATABASES"):
            welcome.using(transaction="other").enqueue(1)

class ClockTests(SignUpTests):
    def test_the_client_of_the_page_has_the_settings_and_raises_errors(self):
        from chronosd.testing import Clock
        clock = self.enterContext(Clock(self.tasks))
        welcome.using(delay="1h", queue="unserved").enqueue(0)
        clock.advance("1h")
        welcome.using(delay="1h").enqueue(0)
        with self.assertRaises(User.DoesNotExist):
            clock.advance("1h")
"""


@pytest.fixture
def site(project, proxy):
    site = project("django", redis_url=proxy.url, program=("manage", "chronosd", "run"), args=["--reload"])
    site.python("-m", "django", "startproject", "mysite", ".")
    site.python("manage.py", "startapp", "shop")
    site.write_examples()
    site.append("shop/tasks.py", FURTHER_TASKS)
    return site


@pytest.mark.slow(in_gate=True)
def test_a_burst_of_writing_tasks_causes_neither_a_failure_nor_a_warning(site):
    one = site.daemon
    one.config_path.write_text(blocks("django", "yaml")[0])  # with the page's own server
    site.append("shop/tasks.py", WRITING_TASK)
    site.python("manage.py", "migrate")
    report = json.loads(site.python("manage.py", "chronosd", "check", "--json"))
    one.start()
    code = f"""
        from shop.tasks import User, rename
        tasks = [rename.enqueue(number) for number in range(300)]
        found = sum(task.result(timeout={LONG_S}) for task in tasks), User.objects.count()
    """
    assert run_in_project(one, code) == [300, 300]
    assert one.stop() == 0
    assert report["warnings"] == []
    assert {line["level"] for line in one.log_records()} == {"info"}, one.log_tail()


@pytest.mark.slow(in_gate=True)
def test_a_user_who_signs_up_is_welcomed_also_if_redis_is_down(site, proxy, tmp_path):
    site.python("manage.py", "migrate")
    # in another directory, where there is no chronos.yaml
    browser = site.serve(site.daemon.directory / "manage.py", "runserver", "--noreload", "0", cwd=tmp_path)
    browser.headers["X-CSRFToken"] = browser.get("/admin/login/").cookies["csrftoken"]

    def sign_up(name):
        return browser.post("/signup", data={"name": name, "email": f"{name}@b.c"}).json()["url"]

    ada = sign_up("ada")
    assert browser.get(ada).json()["state"] == "pending"
    proxy.mode = "refuse"
    bob = sign_up("bob")
    proxy.mode = "pass"
    code = """
        import asyncio, time
        from chronosd.contrib.django.models import OutboxTask
        from shop.tasks import count_users
        task = asyncio.run(count_users.using(transaction="default").aenqueue())
        found = task.id, OutboxTask.objects.update(created_at=time.time() - 60)  # saves the wait
    """
    counting, rows = run_in_project(site.daemon, code)
    assert rows == 2, "the sent row is deleted"

    site.daemon.start()
    assert [poll(browser, url)["result"] for url in (ada, bob)] == ["ada@b.c", "bob@b.c"]
    code = f"import chronosd; found = chronosd.default_client().result({counting!r})"
    assert run_in_project(site.daemon, code) == 2
    assert site.daemon.stop() == 0


def test_functions_run_in_the_transaction_of_a_test_case(site):
    site.append("shop/tests.py", FURTHER_TESTS)
    assert "Ran 7 tests" in site.python("manage.py", "test")


def test_functions_are_found_however_they_are_declared_and_the_settings_name_the_file(daemon):
    one = daemon(config={"django": "mysite.settings", "handlers": {}})
    files = {
        "renamed.py": "from chronosd import (\n    handler as job,\n)\n@job\ndef first(): ...",
        "own.py": "import chronosd\ndef background(func): return chronosd.handler(func)",
        "models.py": "from shop.own import background\n@background\ndef second(): ...",
        "tests.py": "from chronosd import handler\nraise SystemExit",
    }
    write_project(one.directory, files, f"{IN_MEMORY}del TASKS\nCHRONOSD_CONFIG = 'other.yaml'")
    one.config_path.rename(one.directory / "other.yaml")
    ended = manage(one, "-m", "django", "chronosd", "check", "--json")
    assert ended.returncode == 0, ended.stderr
    found = json.loads(ended.stdout)
    assert (set(found["handlers"]), found["warnings"]) == ({"shop.renamed.first", "shop.models.second"}, [])


def test_the_connection_of_a_function_is_closed_after_its_task(daemon, client):
    tasks = """
        from chronosd import handler
        from django.db import connections

        used = []

        @handler
        def count_open():
            connections["default"].ensure_connection()
            used.append(connections["default"].connection)
            return sum(map(is_open, used))

        def is_open(connection):
            try:
                return bool(connection.cursor())
            except connection.ProgrammingError:
                return False
    """
    one = daemon(config={"django": "mysite.settings", "handlers": {}})
    write_project(one.directory, {"tasks.py": tasks})
    one.start()
    for _ in range(2):
        assert client.result(client.enqueue("shop.tasks.count_open", retention="1h"), timeout=LONG_S) == 1
