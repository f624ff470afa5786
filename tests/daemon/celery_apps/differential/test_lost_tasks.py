"""What becomes of a task whose worker is killed, or whose host loses the broker."""

import pytest

from tests.support.waiting import wait_until

slow = pytest.mark.slow

HOLDS = """
@app.task(bind=True)
def hold(self):
    with ledger.run(self.request.id):
        wait_for_file("go")

@app.task(bind=True)
def record(self, *_):
    note("recorded", self.request.id)
"""


def test_a_task_runs_to_its_end_when_its_host_loses_the_broker(deploy, proxy, redis_url):
    leases = {"recover_min_idle": "2s", "heartbeat_interval": "200ms", "recover_interval": "200ms"}
    cut_off = deploy(HOLDS, redis_url=proxy.url, backend_url=redis_url, **leases).start()
    cut_off.script("started((hold.s().set(task_id='held') | record.s().set(task_id='next')).delay().parent)")
    other = deploy(HOLDS, **leases).start()
    stays_failed = other.differs("a silent host counts as dead", celery=False, chronosd=True)

    proxy.mode = "refuse"
    if stays_failed:
        assert other.script("found = outcome(app.AsyncResult('held'))") == ["FAILURE", "WorkerLostError"]
    else:
        wait_until(lambda: "Connection to broker lost" in cut_off.log_text())
    proxy.mode = "pass"
    if stays_failed:
        wait_until(lambda: cut_off.log_records("leases lost") or "task is not in redis" in cut_off.log_text())
    (cut_off.directory / "go").touch()
    wait_until(lambda: cut_off.ledger.ends()["held"])

    if stays_failed:
        assert cut_off.stop() == 0
        assert "task ran to its end after it was reported as lost" in cut_off.log_text()
        other.script("outcome(record.apply_async(task_id='last'))")
    else:
        assert other.script("found = outcome(app.AsyncResult('next'))[0]") == "SUCCESS"
    recorded = [entry.id for side in (cut_off, other) for entry in side.ledger.entries("recorded")]
    assert recorded == (["last"] if stays_failed else ["next"])
    assert other.script("found = app.AsyncResult('held').state") == ("FAILURE" if stays_failed else "SUCCESS")
    assert cut_off.ledger.starts() + other.ledger.starts() == {"held": 1}


IGNORES = """
from celery.exceptions import Ignore

@app.task(bind=True, acks_late=True)
def job(self, again):
    note("start", self.request.id)
    if ledger.starts()[self.request.id] == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    if again == "replace":
        return self.replace(other.s())
    if again == "store":
        self.update_state(state="SUCCESS", meta="stored")
    raise Ignore

@app.task
def other():
    return "replaced"
"""
LOST = ["FAILURE", "WorkerLostError"]


def test_a_task_that_ignores_its_second_delivery_like_airflows_is_reported_as_lost(deploy):
    assert deploy(IGNORES).start().script("found = outcome(job.delay('ignore'))") == LOST


@slow
@pytest.mark.parametrize(("again", "result"), [("replace", "replaced"), ("store", "stored")])
def test_a_second_delivery_that_decides_its_outcome_keeps_it(deploy, again, result):
    side = deploy(IGNORES).start()
    ended = side.differs("lost tasks are reported", celery=LOST, chronosd=["SUCCESS", result])
    found = side.script(f"""
        result = job.delay({again!r})
        outcome(result)
        outcome(other.delay())
        found = outcome(app.AsyncResult(result.id))
    """)
    assert found == ended


SENTRY = """
import logging.config
import sentry_sdk
from sentry_sdk.integrations.celery import CeleryIntegration
from sentry_sdk.integrations.logging import LoggingIntegration

class Notes(sentry_sdk.transport.Transport):
    def capture_envelope(self, envelope):
        if event := envelope.get_event():
            errors = event.get("exception", {}).get("values")
            note("event", text=errors[-1]["type"] if errors else "message")

sentry_sdk.init(
    "http://key@127.0.0.1:1/1",
    transport=Notes,
    integrations=[CeleryIntegration(), LoggingIntegration(event_level=logging.ERROR)],
    auto_enabling_integrations=False,
)

@signals.setup_logging.connect
def like_cookiecutter_django(**_):
    logging.config.dictConfig({
        "version": 1,
        "disable_existing_loggers": app.conf.shop_disables_loggers,
        "handlers": {"console": {"class": "logging.StreamHandler"}},
        "root": {"level": "INFO", "handlers": ["console"]},
    })

@app.task(acks_late=app.conf.shop_acks_late)
def crash():
    if not notes("crashed"):
        note("crashed")
        os.kill(os.getpid(), signal.SIGKILL)

@app.task
def nothing():
    pass
"""


@pytest.mark.parametrize(
    ("disables_loggers", "acks_late"),
    [(True, False), pytest.param(False, False, marks=slow), pytest.param(True, True, marks=slow)],
)
def test_sentry_gets_an_event_for_a_killed_worker(deploy, disables_loggers, acks_late):
    settings = {"shop_disables_loggers": disables_loggers, "shop_acks_late": acks_late}
    side = deploy(SENTRY, settings=settings).start()
    side.script("outcome(crash.delay()); until(lambda: notes('event')); outcome(nothing.delay())")
    if not side.is_celery:  # Celery's pool also logs the exit of the process
        assert side.notes("event", "-") == ["WorkerLostError"]
