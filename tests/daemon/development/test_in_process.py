"""``chronosd run --in-process``, and the examples of the page "in-process"."""

import signal

import pytest

from tests.support.apps.django_project import manage
from tests.support.daemons.other_systems import NOT_LINUX
from tests.support.manual.documents import blocks
from tests.support.waiting import LONG_S, wait_until

HANDLERS = """
import contextlib, multiprocessing, pathlib, time

def hold(task):
    pathlib.Path("started").touch()
    while not pathlib.Path("go").exists():
        time.sleep(0.01)
    return task.attempt

def terminate(task):
    child = multiprocessing.get_context("fork").Process(target=time.sleep, args=[600])
    child.start()
    while child.is_alive():
        child.terminate()
        child.join(0.1)
    return "ended"

@contextlib.asynccontextmanager
async def lifespan():
    raise OSError("no database")
    yield
"""
CONFIG = {"handlers": {"hold": "handlers:hold", "terminate": "handlers:terminate"}, "pythonpath": ["."]}
WEB = """
from fastapi import FastAPI
from fastapi.testclient import TestClient
from app import add
from web import lifespan

api = FastAPI(lifespan=lifespan)

@api.get("/")
async def view():
    return await (await add.aenqueue(2, 3)).aresult(timeout=60)

with TestClient(api) as browser:
    print(browser.get("/").text)
"""


@pytest.fixture
def make(daemon):
    return lambda **keys: daemon(config=CONFIG | keys, handlers=HANDLERS, args=["--in-process"])


def wait_logged(one, event, count=1):
    wait_until(lambda: len(one.log_records(event)) >= count, what=f"{event} in {one.log_path}")


def start_holding(one, client):
    task = client.enqueue("hold", retention="1h")
    one.start(wait=False)
    wait_until((one.directory / "started").exists)
    return task


def test_it_drains_and_commands_and_signals_of_the_daemon_say_why_they_do_nothing(make, client):
    one = make()
    task = start_holding(one, client)
    assert client.result(client.enqueue("terminate", retention="1h"), timeout=LONG_S) == "ended"
    for command in ("stop", "reload", "console"):
        ended = one.run_command(command)
        assert (ended.returncode, "tasks are running in an in-process worker" in ended.stderr) == (1, True)
    one.send(signal.SIGHUP)
    wait_logged(one, "signal ignored, only a daemon obeys it")

    one.send(signal.SIGTERM)
    wait_logged(one, "draining")
    one.send(signal.SIGTERM)  # init programs send it twice
    (one.directory / "go").touch()
    assert one.wait() == 0
    assert client.result(task, timeout=1) == 1


def test_systemd_is_notified(daemon):
    one = daemon(config=CONFIG, handlers=HANDLERS, args=["--in-process"], env={"WATCHDOG_USEC": "20000000"})
    one.start()
    one.wait_notified("WATCHDOG=1")
    assert one.stop() == 0
    one.wait_notified("STOPPING=1")


@pytest.mark.parametrize(
    ("signals", "code"),
    [([signal.SIGINT, signal.SIGINT], 1), ([signal.SIGQUIT], 1), ([signal.SIGKILL], -signal.SIGKILL)],
)
def test_the_next_start_recovers_the_task_of_a_run_that_ended_at_once(make, client, signals, code):
    one = make(recover_min_idle="1h")
    task = start_holding(one, client)
    for signum in signals[:-1]:
        one.send(signum)
        wait_logged(one, "draining")
    assert one.stop(signals[-1]) == code
    assert "in-process worker" not in one.run_command("status").stderr
    (one.directory / "go").touch()
    one.start(wait=False)
    assert client.result(task, timeout=LONG_S) in (1, 2)
    assert one.stop() == 0


def test_a_stop_does_not_wait_for_a_thread_beyond_its_timeout(make, client):
    one = make(shutdown_timeout="100ms")
    start_holding(one, client)
    assert one.stop() == 0


@pytest.mark.parametrize(
    ("keys", "code", "reason"),
    [
        ({"startup_timeout": "1s", "redis": None}, 3, "redis unreachable"),
        ({"lifespan": "handlers:lifespan"}, 4, "no database"),
        ({"handlers": {"hold": "raising:hold"}}, 4, "ZeroDivisionError"),
        ({"handlers": {"hold": "missing:hold"}}, 78, "No module named"),
    ],
)
def test_a_failed_start_has_the_exit_code_of_the_daemon(make, tmp_path, keys, code, reason):
    one = make(**{key: value or f"unix://{tmp_path}/none" for key, value in keys.items()})
    (one.directory / "raising.py").write_text("1 / 0")
    assert one.start(wait=False).wait() == code
    assert reason in one.log_text()


@pytest.fixture
def examples(daemon):
    one = daemon(config={"handlers": ["app"]}, env=NOT_LINUX)
    for name, source in zip(("app.py", "web.py"), blocks("in-process", "python"), strict=True):
        (one.directory / name).write_text(source)
    return one


def test_the_script_of_the_manual_is_a_whole_program(examples):
    ended = manage(examples, "app.py")
    assert (ended.stdout, ended.stderr) == ("3\n", "")


@pytest.mark.frameworks
def test_the_lifespan_of_the_manual_runs_the_tasks_of_fastapi(examples):
    ended = manage(examples, "-c", WEB)
    assert ended.stdout == "5\n", ended.stderr
