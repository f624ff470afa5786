"""Programs that rely on the life of Celery's processes have the same effects with the two keys."""

import os
import signal
import socket

import pytest

from tests.support.servers.ports import free_ports
from tests.support.waiting import LONG_S, wait_until

slow = pytest.mark.slow
unforked = pytest.mark.parametrize("pool", ["solo", pytest.param("threads", marks=slow)])


@pytest.fixture
def moved(deploy):
    """Starts one worker of a pool."""

    def start(program, pool="prefork", flags=(), **options):
        keys = {"worker_pool": pool} | options
        threads = 4 if pool == "threads" else 0
        return deploy(program, threads=threads, flags=["-P", pool, *flags], **keys).start()

    return start


TOTAL = """
ballast = []

@app.task(bind=True)
def add_one(self, mebibytes=0):
    total = len(Path("total").read_text()) if os.path.exists("total") else 0
    ballast.append(b"x" * (mebibytes << 20))
    note("start", self.request.id)
    time.sleep(2)  # long enough for a successor to start
    Path("total").write_text("x" * (total + 1))
    note("added")
"""
with_and_without_overlap = pytest.mark.parametrize(
    "keys", [{}, {"overlap_workers": True}], ids=["default", "overlap"]
)


def total_after(one, tasks):
    wait_until(lambda: len(one.notes("added", "-")) == tasks)
    return len((one.directory / "total").read_text())


@slow
@with_and_without_overlap
def test_one_process_is_a_lock_at_the_memory_limit(moved, keys):
    limit = {"flags": ["--max-memory-per-child", "200000"], "recycle": {"max_memory": "200000KiB"}}
    one = moved(TOTAL, **limit, **keys)
    one.script("[add_one.delay(200) for _ in range(4)]")
    assert total_after(one, 4) == 4
    assert len({entry.pid for entry in one.ledger.entries("added")}) > 1


@slow
@with_and_without_overlap
def test_one_process_is_a_lock_during_a_deployment(moved, keys):
    one = moved(TOTAL, **keys)
    one.script("started([add_one.delay() for _ in range(5)][0])")
    one.redeploy()
    assert total_after(one, 5) == 5


LOCK_AND_PORT = """
from prometheus_client import start_http_server

@signals.worker_init.connect
def prepare(**_):
    global server
    Path("lock").unlink(missing_ok=True)
    note("init")
    server, _ = start_http_server(app.conf.shop_port, "127.0.0.1")
    note("listening")

@signals.worker_shutdown.connect
def close(**_):
    server.shutdown()
    note("closed")

@signals.worker_shutting_down.connect
def warn(**_):
    note("stopping")

@app.task(bind=True)
def locked(self):
    Path("lock").touch()
    note("start", self.request.id)
    while not notes("stopping") and len(notes("init")) == 1:
        time.sleep(0.01)
    note("has_lock", text=os.path.exists("lock"))
"""


def test_worker_init_clears_no_lock_of_a_running_task_and_gets_its_port(moved):
    (port,) = free_ports(1)
    one = moved(LOCK_AND_PORT, settings={"shop_port": port})
    one.script("started(locked.delay())")
    one.redeploy()
    assert wait_until(lambda: one.notes("has_lock", "-")) == ["True"]
    assert (len(one.notes("closed", "-")), len(one.notes("listening", "-"))) == (1, 2)
    socket.create_connection(("127.0.0.1", port), LONG_S).close()


TRANSFERS = """
import psycopg

@signals.worker_init.connect
def connect(**_):
    global connection
    connection = psycopg.connect(app.conf.shop_database.replace("+psycopg", ""))
    connection.execute("create table if not exists entries (entry text)")
    connection.commit()

@app.task(bind=True)
def transfer(self, seconds=0):
    connection.execute("insert into entries values ('debit')")
    note("start", self.request.id)
    time.sleep(seconds)
    connection.execute("insert into entries values ('credit')")
    connection.commit()
    return [entry for (entry,) in connection.execute("select entry from entries")]
"""


@slow
@pytest.mark.databases
def test_solo_commits_no_half_transaction_after_a_time_limit_or_a_kill(database_url, moved):
    one = moved(TRANSFERS, "solo", settings={"shop_database": database_url})
    one.script("transfer.apply_async([1], time_limit=0.2); started(transfer.delay(3600))")
    os.kill(one.ledger.entries("start")[-1].pid, signal.SIGKILL)
    if one.is_celery:  # as its service manager would
        one.wait()
        one.start()
    assert one.script("found = outcome(transfer.delay())") == ["SUCCESS", ["debit", "credit"] * 2]


BUFFER = """
from multiprocessing.pool import ThreadPool

rows = []

@signals.worker_init.connect
def load(**_):
    global model
    model = ThreadPool(1)  # like the threads of LightGBM or polars, which a fork loses

@app.task
def predict(number):
    rows.append(model.apply(abs, [-number]))

@signals.worker_shutdown.connect
def flush(**_):
    Path("rows").write_text(json.dumps(sorted(rows)))
"""


@unforked
def test_tasks_use_the_threads_of_the_start_and_the_shutdown_writes_their_rows(moved, pool):
    one = moved(BUFFER, pool)
    one.script("[outcome(result) for result in [predict.delay(number) for number in range(20)]]")
    one.stop()
    assert (one.directory / "rows").read_text() == str(list(range(20)))


CERTIFICATE = """
import atexit

certificate = Path(f"certificate-{os.getpid()}")
certificate.touch()
atexit.register(lambda: certificate.unlink(missing_ok=True))  # as the Kubernetes client does

@app.task
def call_cluster():
    return certificate.exists() and certificate.name
"""


def test_a_recycled_worker_does_not_run_the_atexit_functions_of_the_imports(moved):
    one = moved(CERTIFICATE, flags=["--max-tasks-per-child", "2"], recycle={"max_tasks": 2})
    names = one.script("found = [outcome(call_cluster.delay())[1] for _ in range(5)]")
    assert all(names)
    one.stop()
    assert not (one.directory / names[0]).exists()


TIMER = """
running = []

@signals.worker_ready.connect
def commit_often(sender, **_):
    sender.timer.call_repeatedly(0.02, lambda: note("commit", text=f"beside {len(running)}"))

@app.task
def transfer():
    running.append(1)
    time.sleep(0.2)
    running.pop()
"""


@slow
def test_with_solo_the_timer_runs_only_between_tasks(moved):
    one = moved(TIMER, "solo")
    one.script("[outcome(result) for result in [transfer.delay() for _ in range(5)]]")
    assert set(wait_until(lambda: one.notes("commit", "-"))) == {"beside 0"}


RESUMING = """
from celery.worker import state

@app.task(ignore_result=True)
def page():
    pass

@app.task
def crawl():
    note("began")
    while not notes("requeued"):
        time.sleep(0.01)

@signals.worker_shutting_down.connect
def requeue(**_):
    for request in list(state.active_requests):
        page.delay()
        note("requeued", text=request.name)
"""


@slow
@unforked
def test_a_receiver_finds_the_running_task_and_can_send_another(moved, pool):
    one = moved(RESUMING, pool)
    one.script("crawl.delay(); until(lambda: notes('began'))")
    one.stop()
    assert one.notes("requeued", "-") == ["shop.crawl"]


CHILDREN = """
import multiprocessing

@app.task
def squares():
    children = multiprocessing.get_context("fork").Pool(2)
    found = children.map(abs, [-1, -2])
    children.close()  # not `terminate`: under Celery, the children inherit its handler of SIGTERM
    children.join()
    return found

@signals.worker_shutdown.connect
def flush(**_):
    time.sleep(6)  # longer than exit hooks may take
    note("flushed")
"""


@slow
def test_a_slow_shutdown_receiver_runs_once_although_a_task_has_forked(moved):
    one = moved(CHILDREN, "solo")
    assert one.script("found = outcome(squares.delay())") == ["SUCCESS", [1, 2]]
    one.stop()
    assert len(one.ledger.entries("flushed")) == 1
