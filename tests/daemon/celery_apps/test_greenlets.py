"""What only chronosd does around a pool of gevent: checks, diagnoses, stops, and the mode without the key."""

import json
import signal
import subprocess
import sys
import time
from contextlib import ExitStack

import pytest
import yaml

from chronosd import Client, State
from tests.support.apps.celery_deployment import GREEN, OnChronosd
from tests.support.paths import CHECKOUT
from tests.support.processes import paused
from tests.support.servers.cluster import Cluster
from tests.support.waiting import LONG_S, wait_until

PATCH = "import gevent.monkey; gevent.monkey.patch_all()\n"
PROGRAM = """
from chronosd import current_task, handler

def wait(self, name="over"):
    with ledger.run(self.request.id):
        wait_for_file(name)
    return "ended"

healthy = app.task(wait, bind=True, name="healthy")
limited = app.task(wait, bind=True, name="limited", time_limit=1)

@app.task(bind=True, time_limit=1)
def compute(self):
    with ledger.run(self.request.id):
        while not os.path.exists("computed"):
            pass
    return "computed"

@app.task
def fork():
    if (pid := os.fork()) == 0:
        Path("over").touch()
        time.sleep(0.5)
        os._exit(0)
    return os.waitpid(pid, 0)[1]

@app.task
def probe():
    import gevent, redis.retry
    shared = gevent.getcurrent().spawn_tree_locals
    has_seen, shared["seen"] = "seen" in shared, True
    return [has_seen, redis.retry.sleep is gevent.sleep]

@handler(queue="celery", retention="1h")
def with_steps():
    return current_task().step("first", lambda: time.sleep(0.01) or 1) + 1

@handler(queue="celery", retention="1h")
async def on_the_loop():
    import asyncio
    return await asyncio.to_thread(lambda: time.sleep(0.01) or 3)
"""


@pytest.fixture
def deploy(tmp_path, redis_url, namespace):
    with ExitStack() as stack:

        def make(before="", **keys):
            options = {"redis_url": redis_url, "namespace": namespace, "threads": 10} | GREEN | keys
            return stack.enter_context(OnChronosd(tmp_path / "shop", before + PROGRAM, **options))

        yield make


@pytest.mark.slow(in_gate=True)
def test_a_blocked_worker_is_named_and_stays_until_a_forced_cancellation(deploy, inspector):
    shop = deploy(kill_grace="100ms").start()
    (pid,) = shop.worker_pids()
    shop.script("started(compute.apply_async(task_id='endless'))")
    wait_until(lambda: "worker 0 is blocked by task endless (shop.compute)" in shop.ask("status")["status"])
    findings = json.loads(shop.run_command("doctor", "--json").stdout)["findings"]
    (finding,) = [one for one in findings if one["code"] == "blocked-loop"]
    assert "a library that yields to gevent" in finding["remedy"]
    assert "task cancel celery endless --force" in finding["remedy"]
    assert shop.worker_pids() == [pid], "its time limit has passed"

    assert shop.run_command("task", "cancel", "celery", "endless", "--force").returncode == 0
    shop.wait_workers(1, without=[pid])
    found = shop.script("found = [outcome(app.AsyncResult('endless')), outcome(healthy.delay('.'))]")
    assert found == [["REVOKED", "TaskRevokedError"], ["SUCCESS", "ended"]]


@pytest.mark.slow
def test_an_explicit_stall_timeout_kills_a_blocked_worker(deploy):
    shop = deploy(stall_timeout="2s").start()
    assert shop.script("found = outcome(compute.delay())")[0] == "FAILURE"
    assert shop.log_records("worker killed")[0]["tasks"][0].startswith("shop.compute ")


@pytest.mark.slow(in_gate=True)
def test_stacks_native_handlers_forks_and_a_reload(deploy, client):
    shop = deploy().start()
    shop.write_config({"queues": ["celery"], "workers": 1, "concurrency": 10, "handlers": ["shop"]} | GREEN)
    shop.redeploy()
    sent = [
        client.enqueue(f"shop.{name}", {}, queue="celery", retention="1h")
        for name in ("with_steps", "on_the_loop")
    ]
    assert [client.result(task, timeout=180) for task in sent] == [2, 3]

    shop.script("started(healthy.apply_async(task_id='neighbour'))")
    assert "in wait_for_file" in shop.run_command("stacks", "neighbour").stdout
    assert shop.script("found = [outcome(probe.delay())[1] for _ in range(2)]") == [[False, True]] * 2
    assert shop.script("found = outcome(fork.delay())") == ["SUCCESS", 0]
    assert shop.stop() == 0
    assert shop.ledger.ends() == {"neighbour": 1}, "the forked child has not finished it too"


BLOCKING = """
import gevent.monkey, gevent.socket
from chronosd import handler

block = gevent.monkey.get_original("time", "sleep")

@handler(queue="celery")
def block_until_over():
    while not os.path.exists("over"):
        block(0.01)

@handler(queue="celery")
def block_repeatedly():
    note("blocks")
    ours, theirs = gevent.socket.socketpair()
    while True:
        block(2.5)
        gevent.socket.wait_write(ours.fileno())  # for just one turn of gevent's loop

@handler(queue="celery")
def block_before_admission():
    import gc
    (inbox,) = [one for one in gc.get_objects() if type(one).__name__ == "Inbox"]
    note("watches")
    while not inbox.arrived:
        gevent.sleep(0)
    note("blocks")
    block_until_over()

@handler(queue="celery")
def short():
    ledger.write("start", current_task().id)
"""
SHORT_LEASES = {"recover_min_idle": "4s", "heartbeat_interval": "500ms", "recover_interval": "1h"}


@pytest.mark.slow
def test_a_worker_that_stays_blocked_loses_its_unstarted_tasks_and_does_not_run_them_later(deploy, client):
    shop = deploy(BLOCKING, handlers=["shop"], **SHORT_LEASES)
    client.enqueue("shop.block_until_over", {}, queue="celery")
    ids = [client.enqueue("shop.short", {}, queue="celery").id for _ in range(3)]
    shop.start()
    wait_until(lambda: shop.log_records("tasks requeued that a worker would not start"))
    assert shop.ask("scale", count=2)["ok"]
    wait_until(lambda: len(shop.ledger.starts()) == len(ids))
    (shop.directory / "over").touch()
    assert shop.stop() == 0
    assert shop.ledger.starts() == dict.fromkeys(ids, 1)


@pytest.mark.slow
@pytest.mark.parametrize("keys", [{}, SHORT_LEASES], ids=["orders", "leases"])
def test_tasks_start_although_each_pause_makes_the_worker_check_its_orders_or_leases(deploy, client, keys):
    shop = deploy(BLOCKING, handlers=["shop"], **keys).start()
    client.enqueue("shop.block_repeatedly", {}, queue="celery")
    wait_until(lambda: shop.notes("blocks", "-"))
    ids = [client.enqueue("shop.short", {}, queue="celery").id for _ in range(3)]
    wait_until(lambda: len(shop.ledger.starts()) == len(ids))
    assert shop.ledger.starts() == dict.fromkeys(ids, 1)


@pytest.mark.slow
def test_tasks_that_are_requeued_before_they_reach_the_board_run_once(deploy, client):
    shop = deploy(BLOCKING, handlers=["shop"], threads=100, heartbeat_interval="1s").start()
    client.enqueue("shop.block_before_admission", {}, queue="celery")
    wait_until(lambda: shop.notes("watches", "-"))
    sent = []

    def blocks_in_a_backlog():
        sent.extend(client.enqueue_many([("shop.short", {}, {"queue": "celery"})] * 100))
        wait_until(lambda: shop.notes("blocks", "-") or len(shop.ledger.starts()) == len(sent))
        return shop.notes("blocks", "-")

    wait_until(blocks_in_a_backlog)
    wait_until(lambda: shop.log_records("tasks requeued that a worker would not start"))
    time.sleep(3)  # after so long a pause, the first task starts before any reply is read
    (shop.directory / "over").touch()
    sent.append(client.enqueue("shop.short", {}, queue="celery"))  # behind the requeued tasks
    wait_until(lambda: len(shop.ledger.starts()) == len(sent))
    assert shop.stop() == 0
    assert set(shop.ledger.starts().values()) == {1}


REPEATING = """
@app.task
def query_repeatedly():
    note("blocks")
    while not os.path.exists("over"):
        block(0.6)
        time.sleep(0.001)

@app.task(bind=True)
def brief(self):
    ledger.write("start", self.request.id)
"""


@pytest.mark.slow
def test_repeated_blocking_calls_make_no_node_of_a_cluster_seem_silent_unless_it_is(
    deploy, tmp_path, redis_url
):
    with Cluster(tmp_path, extra_args=("--cluster-require-full-coverage", "no")) as cluster:
        queues = [cluster.queue_on(node) for node in cluster.primaries]
        keys = {"redis_url": cluster.url, "backend_url": redis_url, "queues": queues, "handlers": ["shop"]}
        shop = deploy(BLOCKING + REPEATING, settings={"task_ignore_result": True}, **keys).start()
        shop.script(f"query_repeatedly.apply_async(queue={queues[0]!r})")
        wait_until(lambda: shop.notes("blocks", "-"))
        earlier = len(shop.log_text())
        shop.script(f"[brief.apply_async(queue=queue) for queue in {queues * 2}]")

        def blames():
            lines = shop.log_text()[earlier:].splitlines()
            return [line for line in lines if "no answer from Redis" in line and "chronosd.worker" in line]

        wait_until(lambda: len(shop.ledger.starts()) == 6 or blames())
        assert blames() == []

        with (
            Client(cluster.url, namespace=shop.namespace, timeout=LONG_S) as client,
            paused(cluster.primaries[2].server.pid),
        ):
            wait_until(lambda: queues[2] in shop.ask("status")["unavailable_queues"])
            sent = [client.enqueue("shop.short", {}, queue=queue).id for queue in queues[:2]]
            wait_until(lambda: all(task_id in shop.ledger.starts() for task_id in sent))
        shop.close()


PAUSING = """
@handler(queue="celery")
def pause():
    note("blocks")
    block(1.1)
    block_until_over()

@handler(queue="celery")
async def pause_on_loop():
    pause()

@handler(queue="celery")
async def short_on_loop():
    short()
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("order", "blocker", "kind"),
    [
        ("cancel", "pause", "short"),
        ("cancel", "pause_on_loop", "short_on_loop"),
        ("pause", "pause", "short"),
        ("quiet", "pause", "short"),
        ("stop", "pause", "short"),
    ],
)
def test_an_order_that_arrives_during_a_pause_keeps_fetched_tasks_from_starting(
    deploy, client, inspector, order, blocker, kind
):
    shop = deploy(BLOCKING + PAUSING, handlers=["shop"], shutdown_timeout="10m")
    client.enqueue(f"shop.{blocker}", {}, queue="celery")
    ids = [client.enqueue(f"shop.{kind}", {}, queue="celery", retention="1h").id for _ in range(3)]
    shop.start()
    wait_until(lambda: shop.notes("blocks", "-"))
    earlier = shop.ledger.starts()

    def active():
        tasks = [inspector.find_task(task_id) for task_id in ids if task_id not in earlier]
        return {task.id for task in tasks if task.state is State.ACTIVE}

    if order == "cancel":
        for task_id in ids:
            client.cancel(task_id)
        wait_until(lambda: active() <= {record["task_id"] for record in shop.log_records("cancelling")})
    elif order == "pause":
        inspector.pause("celery")
        wait_until(lambda: shop.log_records("queues paused"))
    elif order == "quiet":
        assert shop.ask("quiet")["ok"]
    else:
        shop.send(signal.SIGTERM)
        wait_until(lambda: shop.log_records("draining"))
    shop.ask("status")  # the supervisor has sent the order before it answers
    (shop.directory / "over").touch()
    wait_until(lambda: not active())
    assert shop.ledger.starts() == earlier


PATCHES_FIRST = f"""{PATCH}
import importlib, sys
from tests.support.apps.unpatched import scan
for name in sys.argv[1:]:
    importlib.import_module(name.rpartition(".")[0])
print(*scan())
"""
HARMLESS = {
    # no greenlet yields while it holds one of these locks
    "asyncio.events._lock",
    "asyncio.mixins._global_lock",
    "sysconfig._CONFIG_VARS_LOCK",
    # asyncio uses its implementation in C instead
    "asyncio.events._RunningLoop",
    "asyncio.events._running_loop",
    # only detects recursion in a repr
    "asyncio.base_futures.get_ident",
    # writing a log line and forking must not yield
    "chronosd.log.output._sink",
    "chronosd.log.sink._poll",
    "chronosd.log.sink._sleep",
    "chronosd.worker.execution.forks._forking",
    # a green worker does not use these
    "chronosd.broker.embedded.server.TiedProcess",
    "chronosd.broker.embedded.tied_process.TiedProcess",
    "chronosd.ipc.companion.poll",
    "chronosd.supervisor.processes.fork.poll",
    "chronosd.worker.execution.main_thread.SimpleQueue",
    "chronosd.worker.execution.threads.SimpleQueue",
    "chronosd.worker.process.preload.Queue",
}


@pytest.mark.slow
def test_a_worker_has_no_more_native_locks_threads_or_sockets_than_a_program_that_patches_first(deploy):
    shop = deploy("from tests.support.apps import unpatched\nscan = app.task(unpatched.scan)\n").start()
    state, in_worker = shop.script("found = outcome(scan.delay())")
    assert state == "SUCCESS"
    assert "asyncio.mixins._global_lock" in in_worker, "the scan finds native locks"
    command = [sys.executable, "-c", PATCHES_FIRST, *in_worker]
    in_program = subprocess.check_output(command, cwd=CHECKOUT, text=True).split()
    assert set(in_worker).difference(in_program, HARMLESS) == set()


DJANGO = """
import django; os.environ["DJANGO_SETTINGS_MODULE"] = "settings"; django.setup()
used = []

@handler(queue="celery", retention="1h")
def count_open_connections():
    from django.db import connections
    used.append(connections["default"])
    used[-1].ensure_connection()
    return sum(one.connection is not None for one in used)
"""


@pytest.mark.slow
def test_no_persistent_connection_of_django_outlives_its_greenlet(deploy, client):
    shop = deploy()
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.sqlite", "CONN_MAX_AGE": 600}
    (shop.config_path.parent / "settings.py").write_text(f"DATABASES = {{'default': {database}}}")
    shop.write_program(PROGRAM + DJANGO)
    keys = {"queues": ["celery"], "workers": 1, "concurrency": 10, "handlers": ["shop"], "django": "settings"}
    shop.write_config(keys | GREEN)
    shop.start()
    for _ in range(3):
        task = client.enqueue("shop.count_open_connections", {}, queue="celery", retention="1h")
        assert client.result(task, timeout=180) == 1


@pytest.mark.slow
def test_a_stop_that_runs_out_of_time_reports_the_task(deploy):
    shop = deploy(shutdown_timeout="500ms").start()
    shop.script("started(healthy.apply_async(task_id='cut-off'))")
    assert shop.stop(signal.SIGTERM) == 0
    shop.start()
    assert shop.script("found = outcome(app.AsyncResult('cut-off'))") == ["FAILURE", "WorkerLostError"]


@pytest.mark.slow
def test_in_threads_a_time_limit_spares_the_healthy_tasks(deploy, inspector):
    shop = deploy(greenlets=False, kill_grace="100ms", shutdown_timeout="100ms").start()
    shop.script("[started(healthy.apply_async(task_id=f'healthy-{n}')) for n in range(5)]")
    shop.script("limited.apply_async(['never'], task_id='late')")
    wait_until(lambda: shop.log_records("task stuck, worker drains"))
    found = shop.script("""
        time.sleep(2)
        Path("over").touch()
        found = [outcome(app.AsyncResult(name)) for name in ("late", *(f"healthy-{n}" for n in range(5)))]
    """)
    assert found == [["FAILURE", "TimeLimitExceeded"], *[["SUCCESS", "ended"]] * 5]
    wait_until(lambda: inspector.find_task("late").state is State.ARCHIVED)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keys", "warning"),
    [
        ({}, None),
        ({"greenlets": False}, None),
        ({"worker_pool": "eventlet"}, "eventlet's Timeout, spawn"),
        ({"worker_pool": "threads", "greenlets": True}, "`greenlets` has no effect"),
    ],
)
def test_check_names_what_does_not_work_in_threads(deploy, keys, warning):
    found = [text for text in deploy(**keys).check_warnings() if "greenlets" in text or "monkey" in text]
    assert [warning in text for text in found] == ([True] if warning else [])


@pytest.mark.slow
def test_check_says_that_gevent_is_missing_in_a_file_with_other_pools(deploy):
    shop = deploy("import sys; sys.modules['gevent'] = None\n")
    reports = {"queues": ["reports"], "worker_pool": "prefork", "concurrency": 1}
    keys = {"queues": ["celery", "reports"], "workers": 1, "concurrency": 10, "pools": {"reports": reports}}
    shop.write_config(keys | GREEN)
    assert "the pool default cannot start, because their greenlets need gevent" in str(shop.check_warnings())


@pytest.mark.slow
def test_the_remedies_for_an_application_that_patches_itself_work(deploy):
    shop = deploy(PATCH, worker_pool=None)
    assert "set `worker_pool: gevent`" in shop.run_command("check").stderr
    shop.write_config(GREEN | {"greenlets": False})
    assert "remove `greenlets: false`" in shop.run_command("check").stderr
    keys = {"queues": ["celery", "reports"], "workers": 1, "concurrency": 10} | GREEN
    shop.write_config(keys)
    assert shop.run_command("check").returncode == 0

    reports = {"queues": ["reports"], "worker_pool": "prefork", "concurrency": 1}
    shop.write_config(keys | {"pools": {"reports": reports}})
    assert "move the monkey patch from the modules that workers import" in shop.run_command("check").stderr
    shop.write_program(PROGRAM + "@app.task\ndef sleeps_in():\n    return time.sleep.__module__\n")
    found = shop.start().script(
        "found = [outcome(sleeps_in.apply_async(queue=q))[1] for q in ('celery', 'reports')]"
    )
    assert found == ["gevent.hub", "time"]


@pytest.mark.slow
def test_beat_runs_in_an_application_that_patches_itself(deploy):
    schedule = {"often": {"task": "healthy", "schedule": 0.5, "args": ["."]}}
    shop = deploy(PATCH, beat=True, settings={"beat_schedule": schedule}).start()
    wait_until(lambda: len(shop.ledger.ends()) > 14, what="beats for longer than a lease")
    assert (shop.ask("status")["beat"]["error"], shop.log_records("process failed")) == ("", [])


def test_init_writes_the_key_for_gevent(deploy):
    shop = deploy()
    shop.config_path.unlink()
    assert shop.run_command("init", "--celery", "celery -A shop worker -P gevent -c 50").returncode == 0
    assert yaml.safe_load(shop.config_path.read_text())["worker_pool"] == "gevent"


def test_the_command_enqueue_loads_the_application_without_a_warning_of_gevent(deploy):
    shop = deploy("print('loaded')\n", handlers=["shop"])
    words = [sys.executable, "-m", "chronosd", "enqueue", "shop.with_steps"]
    ended = subprocess.run(words, cwd=shop.directory, env=shop.environment, capture_output=True, text=True)
    assert (ended.returncode, ended.stderr) == (0, "loaded\n")
