"""The code that Celery runs in its main process: signals, bootsteps and the timer."""

import signal
import urllib.request

import pytest

from tests.support.servers.ports import free_ports
from tests.support.waiting import LONG_S, wait_until

PROBES = """
from multiprocessing.util import register_after_fork
from celery import bootsteps

class Liveness(bootsteps.StartStopStep):
    requires = {"celery.worker.components:Timer"}

    def start(self, worker):
        note("life", text="start")
        self.entry = worker.timer.call_repeatedly(0.05, Path("alive").touch, priority=10)

    def stop(self, worker):
        note("life", text="stop")
        self.entry.cancel()
        Path("alive").unlink(missing_ok=True)

app.steps["worker"].add(Liveness)
register_after_fork(app, lambda _: note("forked"))

@signals.worker_ready.connect
def ready(sender, **_):
    note("life", text=f"ready for {sender.task_consumer.queues[0].name}")

@signals.heartbeat_sent.connect
def heartbeat(**_):
    note("heartbeat")

@signals.worker_shutting_down.connect
def shutting_down(sig, how, **_):
    note("life", text=f"{how} {sig}")

@signals.worker_shutdown.connect
def shutdown(**_):
    note("life", text="shutdown")

@app.task(bind=True)
def hold(self):
    note("start", self.request.id)
    wait_for_file("go")
    note("life", text="task ended")
"""


@pytest.mark.parametrize("preload", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_bootsteps_and_signals_surround_the_tasks_in_one_other_process(deploy, preload):
    one = deploy(PROBES, preload=preload).start()
    one.script("started(hold.delay())")
    wait_until((one.directory / "alive").exists)
    wait_until(lambda: len(one.ledger.entries("heartbeat")) > 1)
    one.send(signal.SIGTERM)
    wait_until(lambda: "Warm SIGTERM" in one.notes("life", "-"))
    (one.directory / "go").touch()
    assert one.wait() == 0

    life = one.notes("life", "-")
    assert life.index("stop") in (3, 4)  # Celery does not order a step and its pool
    life.remove("stop")
    assert life == ["start", "ready for celery", "Warm SIGTERM", "task ended", "shutdown"]
    assert not (one.directory / "alive").exists()
    (task,) = one.ledger.entries("start")
    (main_pid,) = {entry.pid for entry in one.ledger.entries("life") if entry.note != "task ended"}
    assert main_pid != task.pid
    if preload:
        assert [entry.pid for entry in one.ledger.entries("forked")].count(task.pid) == 1


@pytest.mark.slow
def test_a_deployment_starts_the_bootsteps_again(deploy):
    one = deploy(PROBES).start()
    one.redeploy()
    wait_until(lambda: one.notes("life", "-").count("ready for celery") == 2)
    start = ["start", "ready for celery"]
    assert one.notes("life", "-") == [*start, "Warm SIGTERM", "stop", "shutdown", *start]


SINGLETON = """
from celery_singleton import Singleton, clear_locks
from prometheus_client import Gauge, start_http_server

@signals.worker_ready.connect
def ready(**_):
    clear_locks(app)
    Gauge("main_pid", "").set(os.getpid())
    start_http_server(app.conf.metrics_port, "127.0.0.1")
    note("ready")

@app.task(base=Singleton, bind=True)
def only(self):
    with ledger.run(self.request.id):
        wait_for_file("go")
"""


def test_a_singleton_and_a_metrics_port_survive_a_deployment(deploy, redis_url, namespace):
    (port,) = free_ports(1)
    settings = {"singleton_backend_url": redis_url, "singleton_key_prefix": f"{namespace}:lock:"}
    one = deploy(SINGLETON, settings=settings | {"metrics_port": port}).start()
    first = one.script("found = started(only.delay()).id")
    if one.is_celery:
        one.send(signal.SIGTERM)
    else:
        one.ask("reload")
        wait_until(lambda: one.ask("status")["reload"]["stage"] == "draining")
    assert one.script("found = only.delay().id") == first
    assert serving_pid(port) == one.ledger.entries("ready")[0].pid

    (one.directory / "go").touch()
    if one.is_celery:
        one.wait()
        one.start()
    (second,) = wait_until(lambda: one.ledger.entries("ready")[1:])
    assert serving_pid(port) == second.pid
    assert [entry.what for entry in one.ledger.entries()] == ["ready", "start", "end", "ready"]
    assert one.script("found = outcome(only.delay())") == ["SUCCESS", None]


def serving_pid(port):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://127.0.0.1:{port}/", timeout=LONG_S) as response:
        return float(response.read().decode().split("\nmain_pid ")[1].split()[0])


STRUCTLOG = """
import gc, django, structlog
from django.conf import settings

settings.configure(INSTALLED_APPS=["django_structlog"], DJANGO_STRUCTLOG_CELERY_ENABLED=True)
django.setup()
structlog.configure(logger_factory=structlog.stdlib.LoggerFactory())

from django_structlog.celery.steps import DjangoStructLogInitStep

app.steps["worker"].add(DjangoStructLogInitStep)
signals.celeryd_after_setup.connect(lambda **_: gc.collect(), weak=False)

@app.task
def request_id():
    return structlog.contextvars.get_contextvars().get("request_id")
"""


def test_django_structlog_passes_the_request_id_without_a_further_process(deploy):
    one = deploy(STRUCTLOG).start()
    code = "structlog.contextvars.bind_contextvars(request_id='r1'); found = outcome(request_id.delay())"
    assert one.script(code) == ["SUCCESS", "r1"]
    assert not one.children("main")


NEEDS_POOL = """
from celery import bootsteps
from click import Option

class Sizes(bootsteps.StartStopStep):
    requires = {"celery.worker.components:Pool"}

    def start(self, worker):
        note("size", text=worker.pool.num_processes)

class Greets(bootsteps.StartStopStep):
    def __init__(self, consumer, greeting, **_):
        self.greeting = greeting

    def start(self, consumer):
        note("greeting", text=self.greeting)

app.user_options["worker"].add(Option(["--greeting"], default="hello"))
app.steps["worker"].add(Sizes)
app.steps["consumer"].add(Greets)
"""


def test_a_bootstep_that_needs_the_pool_does_not_stop_the_others(deploy):
    one = deploy(NEEDS_POOL).start()
    assert one.notes("greeting", "-") == ["hello"]
    found = (one.notes("size", "-"), len(one.log_records("bootstep failed")))
    assert found == one.differs("bootsteps have no pool or broker", celery=(["1"], 0), chronosd=([], 1))
