"""A pool with only native handlers is no Celery pool."""

import re

import pytest
import yaml

from chronosd import State
from tests.support.waiting import wait_until

slow = pytest.mark.slow

PROGRAM = """
import atexit
from chronosd import handler

rows, certificate = [], Path(f"certificate-{os.getpid()}")
certificate.touch()
atexit.register(lambda: certificate.unlink(missing_ok=True))
atexit.register(lambda: [note("flushed", text=row) for row in rows])

for name in ("init", "process_init", "ready", "shutdown"):
    getattr(signals, f"worker_{name}").connect(lambda name=name, **_: note("signal", text=name), weak=False)

@app.task(bind=True)
def legacy(self, file="shop.py"):
    note("start", self.request.id)
    wait_for_file(file)
    return certificate.exists()

@handler(queue="native")
def ported(file: str = "shop.py") -> None:
    rows.append("row")
    note("ported")
    wait_for_file(file)
"""
KEYS = {"queues": ["celery", "native"], "handlers": ["shop"], "workers": 1}
SIGNALS = ["init", "process_init", "ready", "shutdown"]


def with_pool(**keys):
    return KEYS | {"pools": {"native": {"queues": ["native"], **keys}}}


def run_ported(one, *args):
    before = len(one.ledger.entries("ported"))
    one.script(f"ported.enqueue(*{args})")
    return wait_until(lambda: one.ledger.entries("ported")[before:])[0].pid


@pytest.mark.parametrize(
    "keys",
    [
        pytest.param({"worker_pool": "prefork", "recycle": {"max_tasks": 100}}, id="prefork", marks=slow),
        pytest.param({"worker_pool": "solo", "concurrency": 1}, id="solo", marks=slow),
    ],
)
def test_the_pool_that_check_advises_has_its_own_atexit_functions_and_no_signals(program, keys):
    keys = KEYS | keys
    one = program(PROGRAM, **keys)
    (warning,) = one.check_warnings()
    assert "such a pool does not call <lambda>" in warning
    one.write_config(keys | yaml.safe_load(re.search("`(pools: .*?)`", warning)[1]))
    assert one.check_warnings() == []
    run_ported(one.start())
    task_id = one.script("found = started(legacy.delay('go')).id")
    one.ask("stop")
    wait_until(lambda: one.notes("flushed", "-") and len(one.worker_pids()) == 1)
    (one.directory / "go").touch()
    assert one.wait() == 0
    assert one.script(f"found = outcome(app.AsyncResult({task_id!r}))") == ["SUCCESS", True]
    assert one.notes("signal", "-") == SIGNALS


def test_a_pool_does_not_inherit_solo_and_refuses_a_celery_task_until_it_has_the_key(program, inspector):
    one = program(PROGRAM, worker_pool="solo", **with_pool(concurrency="auto")).start()
    run_ported(one)
    task_id = one.script("found = legacy.apply_async(queue='native').id")
    wait_until(lambda: inspector.find_task(task_id).state is State.ARCHIVED)
    assert "set `worker_pool` in that pool" in inspector.find_task(task_id).message.last_err
    assert (one.notes("signal", "-"), one.ledger.starts()) == (SIGNALS[:3], {})

    one.write_config(with_pool(worker_pool="solo") | {"worker_pool": "solo"})
    one.redeploy()
    inspector.run_task(task_id)
    assert one.script(f"found = outcome(app.AsyncResult({task_id!r}))") == ["SUCCESS", True]


@slow
def test_a_pool_that_inherits_prefork_keeps_its_atexit_functions(program):
    one = program(PROGRAM, **with_pool(concurrency="auto"))
    (warning,) = one.check_warnings()
    assert "add `worker_pool: native`" in warning
    run_ported(one.start())
    one.stop()
    assert one.notes("flushed", "-") == ["row"]


@slow
def test_a_successor_has_all_slots_unless_its_predecessor_has_run_a_celery_task(program):
    one = program(PROGRAM, overlap_workers=True, **with_pool(concurrency=1)).start()
    old = run_ported(one, "go")
    one.redeploy()
    assert run_ported(one) != old

    one.script("started(legacy.apply_async(['go'], queue='native'))")
    one.redeploy()
    wait_until(lambda: [worker["state"] for worker in one.ask("status")["workers"]] == ["fetching", "quiet"])


@slow
def test_the_only_pool_runs_a_celery_task_although_native_handlers_declare_its_queue(program):
    one = program(PROGRAM, **KEYS | {"queues": ["native"]}).start()
    assert one.script("found = outcome(legacy.apply_async(queue='native'))") == ["SUCCESS", True]


def test_a_route_to_a_native_pool_is_an_error(program):
    routes = {"task_routes": {"shop.legacy": {"queue": "native"}}}
    ended = program(PROGRAM, settings=routes, **with_pool(worker_pool="native")).run_command("check")
    assert ended.returncode == 78
    assert "cannot run shop.legacy" in ended.stderr
