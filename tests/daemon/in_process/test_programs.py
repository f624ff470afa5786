"""Programs with a worker in their process: on each system and server, with signals, forks and Django."""

import signal
from pathlib import Path

import pytest

from chronosd import Inspector
from tests.daemon.in_process.conftest import StartProgram, output_of
from tests.support.apps.django_project import write_project
from tests.support.daemons.other_systems import NOT_LINUX
from tests.support.servers.cluster import Cluster
from tests.support.servers.proxy import Proxy
from tests.support.waiting import LONG_S, wait_until

TOUR = """
import sys
from tests.daemon.in_process import tour
tour.main(**KEYS | {"redis": sys.argv[1]})
"""


@pytest.mark.parametrize("env", [{}, NOT_LINUX], ids=["linux", "not linux"])
def test_every_type_of_task_runs_and_nothing_is_left_behind(
    program: StartProgram, tmp_path: Path, env
) -> None:
    temporary = tmp_path / ("long" * 25)  # too long for the path of a socket, as on macOS
    temporary.mkdir()
    assert output_of(program(TOUR, "embedded://", env={**env, "TMPDIR": str(temporary)})) == "done"
    assert not list(temporary.glob("chronosd-*/*"))
    assert not (tmp_path / ".chronosd").exists()


def test_every_type_of_task_runs_without_the_names_of_unix(program: StartProgram, proxy: Proxy) -> None:
    assert output_of(program(TOUR, proxy.url, env={**NOT_LINUX, "NOT_UNIX": "1"})) == "done"


def test_every_type_of_task_runs_on_a_cluster(program: StartProgram, cluster: Cluster) -> None:
    assert output_of(program(TOUR, cluster.url)) == "done"


@pytest.mark.parametrize(
    "signum", [signal.SIGINT, signal.SIGTERM], ids=["Ctrl-C", "stop in a signal handler"]
)
def test_wait_ends_and_the_running_task_finishes(program: StartProgram, signum: int) -> None:
    process = program("""
        import signal, sys, threading, traceback
        from tests.support.waiting import wait_until
        from chronosd import Worker, handler

        signal.signal(signal.SIGINT, signal.default_int_handler)
        released = threading.Event()

        @handler("held")
        def held():
            main = threading.main_thread().ident
            wait_until(lambda: "_wait_briefly" in str(traceback.extract_stack(sys._current_frames()[main])))
            print("started", flush=True)
            released.wait(60)
            print("finished")

        worker = Worker([held], **KEYS)
        signal.signal(signal.SIGTERM, lambda *_: worker.stop())
        with worker:
            held.enqueue()
            worker.wait()
            released.set()
    """)
    assert process.stdout.readline() == "started\n"
    process.send_signal(signum)
    assert output_of(process) == "finished"


@pytest.mark.parametrize("place", ["handler", "validator"])
@pytest.mark.parametrize("on_signal", ["signal.default_int_handler", "lambda *_: sys.exit(3)"])
def test_a_signal_that_hits_a_task_ends_the_application_and_uses_up_no_retry(
    program: StartProgram, inspector: Inspector, on_signal: str, place: str
) -> None:
    process = program(f"""
        import asyncio, signal, sys
        from typing import Annotated
        from pydantic import AfterValidator
        from chronosd import Kind, Worker, handler

        hits = []

        def hit(value=None):
            hits.append(value)
            if len(hits) == 1:  # the requeued task may run again before the worker has seen the stop
                worker.stop()
                signal.raise_signal(signal.SIGTERM)

        @handler("handler", max_retry=0)
        async def in_handler(value: int):
            hit()

        @handler("validator", max_retry=0)
        def in_validator(value: Annotated[int, AfterValidator(hit)]):
            pass

        async def main():
            async with worker:
                # A call by name would run the validator here too.
                await worker.async_client.enqueue(Kind({place!r}), dict(value=1), max_retry=0)
                await asyncio.sleep(20)

        signal.signal(signal.SIGTERM, {on_signal})
        worker = Worker([in_handler, in_validator], **KEYS)
        try:
            asyncio.run(main())
        except (KeyboardInterrupt, SystemExit):
            print("interrupted after", len(hits))
    """)
    output, stats = output_of(process), inspector.queue_stats("default")
    assert (stats.active, stats.archived) == (0, 0)
    assert output == "interrupted after 2" or (output, stats.pending) == ("interrupted after 1", 1)


def test_an_exit_of_the_handler_itself_fails_only_its_task(program: StartProgram) -> None:
    process = program("""
        import asyncio, logging, sys
        from chronosd import TaskFailed, Worker, handler

        @handler("leaving", max_retry=0, retention="1m")
        async def leaving():
            sys.exit(3)

        async def main():
            async with Worker([leaving], **KEYS):
                await (await leaving.aenqueue()).aresult(timeout=60)

        logging.disable()
        try:
            asyncio.run(main())
        except TaskFailed as failed:
            print(failed.error)
    """)
    assert "SystemExit" in output_of(process)


@pytest.mark.parametrize("prefix", ["", "async "], ids=["sync", "async"])
def test_a_child_that_returns_from_a_handler_does_not_go_on_as_a_worker(
    program: StartProgram, prefix
) -> None:
    process = program(f"""
        import os, signal, warnings
        from chronosd import Worker, handler

        warnings.filterwarnings("ignore", "This process .* is multi-threaded")

        @handler("forking")
        {prefix}def forking():
            if (pid := os.fork()) == 0:
                signal.alarm(20)
                raise SystemExit(7)
            print(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))

        with Worker([forking], **KEYS) as worker:
            forking.enqueue()
            worker.wait_idle(60)
    """)
    assert output_of(process) == "7"


@pytest.mark.parametrize("shell", ["/bin/sh", "/missing"])
def test_a_stuck_handler_does_not_hold_up_the_exit_and_the_temporary_server_is_deleted(
    program: StartProgram, tmp_path: Path, shell: str
) -> None:
    source = """
        import sys, threading
        from chronosd import Worker, handler
        from chronosd.broker.embedded import tied_process
        from chronosd.in_process import engine

        tied_process._SHELL = sys.argv[1]
        engine.CLOSING_S = 0.1
        started = threading.Event()

        @handler("stuck")
        def stuck():
            started.set()
            threading.Event().wait()

        with Worker([stuck], shutdown_timeout=0, redis="embedded://"):
            stuck.enqueue()
            print(started.wait(60))
    """
    temporary = tmp_path / "with space"
    temporary.mkdir()
    assert output_of(program(source, shell, env={"TMPDIR": str(temporary)})) == "True"
    wait_until(lambda: not list(temporary.glob("chronosd-*/*")))


def test_the_tasks_of_a_loop_that_is_closed_inside_the_block_are_requeued(
    program: StartProgram, inspector: Inspector
) -> None:
    process = program("""
        import asyncio, os, threading, warnings
        from chronosd import Worker, handler

        warnings.filterwarnings("ignore", "coroutine .* never awaited")  # of the loop's last turn

        @handler("waiting")
        async def waiting():
            loop.stop()
            await asyncio.sleep(600)

        loop = asyncio.new_event_loop()
        loop.run_until_complete(Worker([waiting], **KEYS).__aenter__())
        waiting.enqueue()
        loop.run_forever()
        loop.close()
        for thread in threading.enumerate()[1:]:
            thread.join()
        os._exit(0)  # without warnings about what the loop still had
    """)
    output_of(process)
    stats = inspector.queue_stats("default")
    assert (stats.pending, stats.active, stats.retry) == (1, 0, 0)


def test_green_threads_are_rejected_with_the_reason(program: StartProgram) -> None:
    process = program("""
        import gevent.monkey
        gevent.monkey.patch_all()
        from chronosd import ConfigError, Worker, handler

        try:
            Worker([handler("noop")(lambda: None)], **KEYS).__enter__()
        except ConfigError as error:
            print(error)
    """)
    assert "gevent has replaced threads with greenlets, so no worker can run" in output_of(process)


SHOP = {
    "models.py": """
        from django.db import models

        class Order(models.Model):
            note = models.TextField()
    """,
    "tasks.py": """
        from chronosd import handler
        from shop.models import Order

        @handler
        def order(note: str):
            Order.objects.create(note=note)

        @handler
        async def aorder(note: str):
            await Order.objects.acreate(note=note)
    """,
}
IN_DJANGO = """
import concurrent.futures.thread, logging, os, django
os.environ["DJANGO_SETTINGS_MODULE"] = "mysite.settings"
django.setup()
from django.core.management import call_command
from django.db import connections, transaction
from chronosd import Worker
from tests.daemon.in_process import footprint
from shop import tasks
from shop.models import Order
call_command("migrate", run_syncdb=True, verbosity=0)
"""


def write_shop(folder: Path, tasks: str = "") -> None:
    settings = (
        'DATABASES["default"]["CONN_MAX_AGE"] = 600\nDEFAULT_AUTO_FIELD = "django.db.models.AutoField"\n'
    )
    settings += "del EMAIL_BACKEND  # deprecated, and warnings are errors here\n"
    write_project(folder, SHOP | {"extra.py": tasks}, settings)
    (folder / "chronos.yaml").write_text("django: mysite.settings\nqueues: [default, emails]\n")


def test_django_is_not_set_up_again_and_its_threads_and_connections_end(
    program: StartProgram, tmp_path: Path
) -> None:
    write_shop(tmp_path)
    body = """
logging.getLogger("django").handlers = mine = [logging.NullHandler()]
before = footprint.resources()
with Worker.from_config(redis="embedded://") as worker:
    with transaction.atomic():
        tasks.order.using(transaction="default").enqueue("sync")
    tasks.aorder.enqueue("async")
    worker.wait_idle(60)
assert footprint.resources() == before, (footprint.resources(), before)
assert logging.getLogger("django").handlers is mine and len(mine) == 1
print(sorted(Order.objects.values_list("note", flat=True)))
with Worker([tasks.order], **KEYS):
    pass
connections.close_all()
"""
    process = program(IN_DJANGO + body)
    output, errors = process.communicate(timeout=LONG_S)
    assert (process.returncode, output) == (0, "['async', 'sync']\n"), errors
    assert errors.count("database connections are not closed between tasks") == 1
    assert "Warning" not in errors


def test_tasks_of_django_go_to_the_server_of_the_worker(program: StartProgram, tmp_path: Path) -> None:
    write_shop(tmp_path, "from django.tasks import task\n@task\ndef double(n):\n    return 2 * n\n")
    body = """
from shop.extra import double
with Worker.from_config(redis="embedded://") as worker:
    result = double.enqueue(21)
    worker.wait_idle(60)
    result.refresh()
print(result.return_value)
connections.close_all()
"""
    assert output_of(program(IN_DJANGO + body)) == "42"
