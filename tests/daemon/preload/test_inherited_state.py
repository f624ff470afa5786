"""What an application sets up at import works in every worker that is forked from it."""

import json

import pytest

from tests.support.apps.django_project import write_project
from tests.support.processes import wait_gone
from tests.support.waiting import wait_until

ONE_TASK = {"max_tasks": 1}


def test_workers_draw_different_numbers_unless_a_generator_was_given_a_seed(preloaded):
    source = """
        import random
        from numpy import random as np

        own = [random, random.Random(), np, np.default_rng(), np.RandomState()]
        seeded = [random.Random(7), np.default_rng(7), np.RandomState(7)]

        def probe(task):
            return [[one.random() for one in group] for group in (own, seeded)]
    """
    app = preloaded(source, recycle=ONE_TASK)
    app.daemon.start()
    first, second = app.call("probe"), app.call("probe")
    assert len({*first[0], *second[0]}) == 10
    assert first[1] == second[1]


def test_each_worker_flushes_its_own_state_and_the_template_deletes_what_they_share(preloaded):
    source = """
        import atexit, shutil, tempfile

        kept = [tempfile.TemporaryDirectory(prefix="scratch", dir=".") for _ in range(2)]
        atexit.register(kept[1].cleanup)
        atexit.register(shutil.rmtree, tempfile.mkdtemp(prefix="scratch", dir="."))
        atexit.register(ledger.write, "exit", "-")
        file = open("unflushed", "a")
        file.write("import ")

        def probe(task):
            file.write("task ")
            return os.getpid()
    """
    app = preloaded(source, recycle=ONE_TASK)
    one = app.daemon.start()
    pids = [app.call("probe"), app.call("probe")]
    wait_gone(pids)
    assert {entry.pid for entry in one.ledger.entries("exit")} == set(pids)
    assert (one.directory / "unflushed").read_text() == "import task task "
    template, shared = app.template(), set(one.directory.glob("scratch*"))
    app.enqueue("count", {"until": "go"})
    wait_until(one.ledger.starts)
    assert one.ask("restart", wait=True)["ok"]
    assert [path.exists() for path in shared] == [True] * 3
    app.touch("go")
    wait_gone([template])
    assert not any(path.exists() for path in shared)
    assert one.stop() == 0
    assert not list(one.directory.glob("scratch*"))


def test_executors_clients_logging_and_signal_handlers_of_a_module_work_in_each_worker(preloaded):
    source = """
        import asyncio, atexit, contextlib, logging.handlers, queue, signal
        from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
        from chronosd import Client

        threads, processes = ThreadPoolExecutor(1), ProcessPoolExecutor(1)
        threads.submit(int).result()
        client = Client.from_config("chronos.yaml", timeout=60)
        client.enqueue("noop", queue="other")
        records = queue.Queue()
        listener = logging.handlers.QueueListener(records, logging.FileHandler("app.log"))
        listener.start()
        atexit.register(listener.stop)
        logging.getLogger("app").addHandler(logging.handlers.QueueHandler(records))
        logging.basicConfig()
        logging.getLogger().setLevel("DEBUG")
        signal.signal(signal.SIGUSR2, lambda *_: ledger.write("signal", "-"))

        @contextlib.asynccontextmanager
        async def lifespan():
            yield os.getpid()

        async def probe(task):
            client.enqueue("noop", queue="other")
            logging.getLogger("app").debug("probed")
            signal.raise_signal(signal.SIGUSR2)
            signal.raise_signal(signal.SIGHUP)
            run = asyncio.get_running_loop().run_in_executor
            pids = [task.state, await run(threads, os.getpid)]
            children = {await run(processes, os.getpid)}
            ledger.write("arrived", "-")
            while len(ledger.entries("arrived")) < 2:
                await asyncio.sleep(0.01)
            children |= {await run(processes, os.getpid) for _ in range(20)}
            return [set(pids) == {os.getpid()}, *children]
    """
    app = preloaded(source, workers=2, recycle=ONE_TASK, lifespan="handlers:lifespan", log={"format": "json"})
    one = app.daemon.start()
    (first, its_child), (second, other_child) = map(app.result, app.backlog(["probe"], 2))
    assert (first, second) == (True, True)
    assert its_child != other_child
    assert one.stop() == 0
    assert len({entry.pid for entry in one.ledger.entries("signal")}) == 2
    assert {line["worker"] for line in one.log_records("probed")} == {0, 1}
    assert (one.directory / "app.log").read_text() == "probed\nprobed\n"


@pytest.mark.databases
def test_a_connection_that_django_opened_at_import_is_not_shared(preloaded, postgresql):
    source = """
        from django.db import connection

        def backend():
            with connection.cursor() as cursor:
                cursor.execute("SELECT pg_backend_pid()")
                return cursor.fetchone()[0]

        at_import = backend()

        def probe(task):
            return [at_import, backend()]
    """
    pools = {"main": {"queues": ["default"], "concurrency": 1}}  # handlers run in the thread that imported
    app = preloaded(source, django="mysite.settings", pools=pools, recycle=ONE_TASK)
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "shop"}
    database |= {"HOST": str(postgresql.folder), "CONN_MAX_AGE": None}
    write_project(app.daemon.directory, {}, f"\nINSTALLED_APPS = []\nDATABASES['default'] = {database}\n")
    app.daemon.start()
    assert len({*app.call("probe"), *app.call("probe")}) == 3
    assert not app.daemon.log_records("preload warning")


def test_check_the_log_and_a_reload_give_the_same_warnings(preloaded):
    source = """
        import socket, sqlite3, threading

        server = socket.create_server(("127.0.0.1", 0), reuse_port=True)
        database = sqlite3.connect("shop.db")
        harmless = socket.socket(type=socket.SOCK_DGRAM), open("app.log", "a")
        threading.Thread(target=time.sleep, args=(600,), name="poller", daemon=True).start()

        def probe(task): ...
    """
    one = preloaded(source).daemon.start()
    checked = [line["message"] for line in json.loads(one.run_command("check", "--json").stdout)["warnings"]]
    logged = [line["warning"] for line in one.log_records("preload warning")]
    for warnings in (checked, logged, one.ask("reload", wait=True)["warnings"]):
        for part, warning in zip(("socket on 127.0.0.1:", "shop.db", "'poller'"), warnings, strict=True):
            assert part in warning


def warnings_of_check(daemon):
    return [line["message"] for line in json.loads(daemon.run_command("check", "--json").stdout)["warnings"]]


def test_native_threads_that_workers_would_lack_are_named(preloaded):
    source = """
        import ctypes

        libc, thread = ctypes.CDLL(None), ctypes.c_ulong()
        libc.pthread_create(ctypes.byref(thread), None, libc.pause, None)
        libc.pthread_setname_np(thread, b"rayon-0")

        def probe(task): ...
    """
    one = preloaded(source).daemon.start()
    logged = [line["warning"] for line in one.log_records("preload warning")]
    for (warning,) in (warnings_of_check(one), logged):
        assert "a library starts 1 native thread (rayon-0) at import time" in warning


def test_threads_that_their_library_restarts_after_a_fork_get_no_warning(preloaded):
    source = """
        os.environ["OPENBLAS_NUM_THREADS"] = "2"
        import numpy
        from opentelemetry.sdk.trace.export import BatchSpanProcessor, ConsoleSpanExporter

        square = numpy.ones((300, 300))
        square @ square
        processor = BatchSpanProcessor(ConsoleSpanExporter())

        def probe(task):
            return float((square @ square)[0, 0])
    """
    app = preloaded(source)
    assert warnings_of_check(app.daemon) == []
    app.daemon.start()
    assert app.call("probe") == 300
    assert not app.daemon.log_records("preload warning")


def test_a_template_with_a_thread_forks_although_warnings_are_errors(preloaded):
    source = """
        import threading, warnings

        warnings.simplefilter("error")
        threading.Thread(target=threading.Event().wait, daemon=True).start()

        def probe(task):
            return warnings.filters[0][0]
    """
    app = preloaded(source, workers=2, recycle=ONE_TASK)
    app.daemon.start()
    template = app.template()
    assert [app.call("probe") for _ in range(3)] == ["error"] * 3
    assert app.template() == template
    assert "DeprecationWarning" not in app.daemon.log_text()
