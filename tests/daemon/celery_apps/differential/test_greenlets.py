"""With ``worker_pool: gevent``, code that uses gevent has the effects of ``celery worker -P gevent``."""

import textwrap

import pytest

from tests.support.apps.celery_deployment import GREEN
from tests.support.servers.databases import database
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow(in_gate=True)

PROGRAM = """
import asyncio, socket, subprocess, threading
from concurrent.futures import ThreadPoolExecutor

import gevent, gevent.monkey, gevent.pool, redis

shared_pool, local = gevent.pool.Pool(2), threading.local()
connections = redis.BlockingConnectionPool.from_url(REDIS_URL, max_connections=2)
shared_client = redis.Redis(connection_pool=connections)
shared_executor = ThreadPoolExecutor(3)

@app.task
def read_with_timeout():
    ours, theirs = socket.socketpair()
    with ours, theirs, gevent.Timeout(0.1, False):
        return ours.recv(1)
    return "timed out"

@app.task
def spawn_without_join():
    gevent.spawn_later(0.1, note, "spawned")

@app.task
def use_shared_pool(number):
    return shared_pool.spawn(lambda: gevent.sleep(0.02) or number).get()

@app.task
def use_shared_client(number):
    local.number = number
    shared_client.blpop(f"absent {os.getpid()}", 0.01)
    return int(shared_client.echo(local.number))

@app.task
def use_threads_and_processes(number):
    return int(shared_executor.submit(subprocess.check_output, ["echo", str(number)]).result())

@app.task
def use_asyncio():
    running = asyncio._get_running_loop()
    asyncio.set_event_loop(loop := asyncio.new_event_loop())
    try:
        return [running, loop.run_until_complete(asyncio.sleep(0.05, "slept"))]
    finally:
        loop.close()

@app.task
def finds_closed_loop():
    try:
        return asyncio.get_event_loop().is_closed()
    except RuntimeError:
        return False

def wait(self):
    ledger.write("start", self.request.id)
    try:
        wait_for_file("over")
    finally:
        note("finally", self.request.id, os.getpid())
    return "ended"

healthy = app.task(wait, bind=True, name="healthy")
limited = app.task(wait, bind=True, name="limited", time_limit=1)

@app.task(bind=True, time_limit=1)
def catches_its_limit(self):
    try:
        wait_for_file("never")
    except gevent.Timeout as limit:
        note("caught", self.request.id, limit.seconds)
    wait_for_file("over")
    return "went on"

@app.task(bind=True, time_limit=1, acks_late=True, acks_on_failure_or_timeout=False)
def stays_unacknowledged(self):
    ledger.write("start", self.request.id)
    wait_for_file("over")
    note("ended", self.request.id)

@signals.task_failure.connect
def on_task_failure(task_id, **_):
    note("task_failure", task_id)

@app.task
def quick_errback(request, error, traceback):
    note("errback", request.id)

@app.task
def waiting_errback(request, error, traceback):
    note("errback", request.id, "began")
    wait_for_file("over")
    note("errback", request.id, "ended")

@app.task(bind=True)
def blocks_until_sent(self):
    ledger.write("start", self.request.id)
    while not os.path.exists("sent"):
        gevent.monkey.get_original("time", "sleep")(0.01)

@app.task(time_limit=6)
def blocks_briefly():
    gevent.monkey.get_original("time", "sleep")(0.2)
    time.sleep(0.001)
    return True
"""
PATCH = "import gevent.monkey; gevent.monkey.patch_all()\n"


@pytest.fixture
def start(deploy, redis_url):
    def start(before="", threads=20):
        program = f"{before}REDIS_URL = {redis_url!r}\n{textwrap.dedent(PROGRAM)}"
        return deploy(program, threads=threads, **GREEN).start()

    return start


@pytest.mark.parametrize("before", ["", PATCH], ids=["plain", "patches itself"])
def test_gevent_s_timeouts_greenlets_pools_and_sockets_work(start, before):
    side = start(before)
    found = side.script("""
        spawn_without_join.delay()
        counts = {use_shared_pool: 10, use_shared_client: 200, use_threads_and_processes: 10}
        sent = [[task.delay(number) for number in range(count)] for task, count in counts.items()]
        found = [[outcome(one) == ["SUCCESS", number] for number, one in enumerate(some)] for some in sent]
        found = [sum(some) for some in found]
        found += [outcome(task.delay()) for task in (read_with_timeout, use_asyncio, finds_closed_loop)]
    """)
    assert found == [10, 200, 10, ["SUCCESS", "timed out"], ["SUCCESS", [None, "slept"]], ["SUCCESS", False]]
    wait_until(lambda: side.notes("spawned", "-"))
    assert "MonkeyPatchWarning" not in side.log_text()


@pytest.mark.parametrize(
    ("stop", "expected"),
    [
        ("victim = limited.apply_async(task_id='victim')", ["FAILURE", "TimeLimitExceeded"]),
        (
            "victim = started(healthy.apply_async(task_id='victim')); victim.revoke(terminate=True)",
            ["REVOKED", "TaskRevokedError"],
        ),
    ],
    ids=["time limit", "terminate"],
)
def test_a_stopped_task_ends_alone(start, stop, expected):
    side = start()
    found = side.script(f"""
        others = [started(healthy.delay()) for _ in range(5)]
        {stop}
        until(lambda: notes("finally", "victim"))
        outcome(victim)
        Path("over").touch()
        found = [[outcome(one) for one in others], outcome(healthy.delay())]
        found.append(outcome(app.AsyncResult("victim")))
    """)
    assert found == [[["SUCCESS", "ended"]] * 5, ["SUCCESS", "ended"], expected]
    assert len({entry.note for entry in side.ledger.entries("finally")}) == 1, "one process has run all"
    assert set(side.ledger.starts().values()) == {1}


@pytest.mark.slow
def test_a_time_limit_sends_task_failure(start):
    side = start()
    found = side.script("found = outcome(limited.apply_async(task_id='victim'))")
    assert found == ["FAILURE", "TimeLimitExceeded"]
    side.stop()  # the signal follows the stored result
    assert len(side.notes("task_failure", "victim")) == 1


@pytest.mark.slow
def test_a_task_that_is_not_acknowledged_at_its_time_limit_runs_again(start):
    side = start()
    found = side.script("""
        found = outcome(stays_unacknowledged.apply_async(task_id="victim", link_error=quick_errback.s()))
    """)
    assert found == ["FAILURE", "TimeLimitExceeded"]
    wait_until(lambda: len(side.notes("errback", "victim")) >= 2)
    (side.directory / "over").touch()
    wait_until(lambda: side.notes("ended", "victim"))


@pytest.mark.slow
def test_a_termination_spares_the_errback_of_a_time_limit(start):
    side = start()
    side.script("""
        victim = limited.apply_async(task_id="victim", link_error=waiting_errback.s())
        until(lambda: notes("errback", "victim"))
        victim.revoke(terminate=True)
        time.sleep(2)
        Path("over").touch()
    """)
    wait_until(lambda: side.notes("errback", "victim") == ["began", "ended"])


@pytest.mark.slow
def test_a_backlog_of_blocking_tasks_does_not_use_up_their_time_limits(start):
    found = start(threads=60).script("""
        started(blocks_until_sent.delay())
        sent = [blocks_briefly.delay() for _ in range(60)]
        Path("sent").touch()
        found = [outcome(one) for one in sent]
    """)
    assert found == [["SUCCESS", True]] * 60


def test_a_task_that_has_caught_its_limit_goes_on_and_can_be_terminated(start):
    found = start().script("""
        first, second = catches_its_limit.delay(), catches_its_limit.delay()
        until(lambda: notes("caught", first.id) and notes("caught", second.id))
        second.revoke(terminate=True)
        until(lambda: second.id not in str(app.control.inspect().active()))
        Path("over").touch()
        found = [float(notes("caught", first.id)[0]), outcome(first), outcome(second)]
    """)
    assert found == [1, ["SUCCESS", "went on"], ["REVOKED", "TaskRevokedError"]]


REPORT = """
import psycopg2

@app.task(bind=True)
def report(self, folder):
    cursor = psycopg2.connect(host=folder, user="shop", dbname="postgres").cursor()
    ledger.write("start", self.request.id)
    while not notes("short"):
        cursor.execute("SELECT pg_sleep(3)")
        time.sleep(0.001)
        note("query")

@app.task
def short():
    note("short")
"""


@pytest.mark.slow
@pytest.mark.databases
def test_a_task_starts_between_the_blocking_queries_of_another(start):
    side = start(REPORT, threads=100)
    with database("postgresql") as server:
        found = side.script(f"""
            sent = [started(report.delay({server.folder!r})), short.delay()]
            found = [outcome(one) for one in sent]
        """)
    assert found == [["SUCCESS", None]] * 2
    for blame in ("lease lost", "leases lost", "tasks requeued", "waits for redis"):
        assert blame not in side.log_text()


EARLY_LIBRARIES = """
import click
from opentelemetry.sdk.metrics import MeterProvider, export

class SlowExporter(export.ConsoleMetricExporter):
    def export(self, *_, **__):
        time.sleep(0.02)
        return export.MetricExportResult.SUCCESS

def in_ten_greenlets(call):
    return gevent.pool.Group().map(call, range(10))

@app.task
def flush_metrics():
    provider = MeterProvider([export.PeriodicExportingMetricReader(SlowExporter())])
    provider.get_meter("shop").create_counter("orders").add(1)
    flushed = in_ten_greenlets(lambda _: provider.force_flush(600_000))
    provider.shutdown()
    return all(flushed)

@app.task
def stop_subscriber():
    pubsub, received = redis.Redis.from_url(REDIS_URL).pubsub(), threading.Event()
    pubsub.subscribe(**{os.getcwd(): lambda _: received.set()})
    thread = pubsub.run_in_thread(sleep_time=0.01)
    while not received.wait(0.01):
        shared_client.publish(os.getcwd(), "")
    thread.stop()
    thread.join()
    return True

@app.task
def run_commands():
    def has_own_context(_):
        with click.Context(click.Command("export")) as context:
            time.sleep(0.01)
            return click.get_current_context() is context
    return all(in_ten_greenlets(has_own_context))
"""


def test_the_libraries_that_chronosd_also_uses_are_patched(start):
    found = start(EARLY_LIBRARIES).script("""
        found = [outcome(task.delay()) for task in (flush_metrics, stop_subscriber, run_commands)]
    """)
    assert found == [["SUCCESS", True]] * 3


NESTED = """
import nest_asyncio

@app.task
def run_nested():
    async def outer():
        return asyncio.run(asyncio.sleep(0.01, "slept"))
    nest_asyncio.apply()
    return asyncio.run(outer())
"""


@pytest.mark.slow
@pytest.mark.parametrize("at_import", ["nest_asyncio.apply()\n", ""], ids=["at import", "in a task"])
def test_an_application_can_apply_nest_asyncio(start, at_import):
    side = start(NESTED + at_import)
    found = side.script("found = [outcome(run_nested.delay()) for _ in range(3)]")
    assert found == [["SUCCESS", "slept"]] * 3
    assert side.stop() == 0
    assert "Traceback" not in side.log_text()
