"""A task that meets its time limit, or is terminated, has the effects that it has under Celery."""

import signal

import pytest

from tests.support.waiting import wait_until

slow = pytest.mark.slow

WATCHED = """
@app.task
def errback(request, error, _traceback):
    note("errback", request.id, type(error).__name__)

@app.task(bind=True)
def record(self, *_):
    note("recorded", self.request.id)

def run_to_limit(signature):
    '''Returns the result of a run that has begun its work, however slow the machine is.'''
    for limit in (0.3, 1.5, 7, 35):
        result = signature(limit).delay()
        first = result.parent or result
        while not first.ready():
            time.sleep(0.01)
        if notes("start", first.id):
            return result
"""


def errors_of_errbacks(side, task_id):
    errors = wait_until(lambda: side.notes("errback", task_id))
    return side.differs("a time limit is reported once", celery=sorted(set(errors)), chronosd=errors)


TRANSFERS = """
import atexit
from sqlalchemy import create_engine, orm, text

engine = create_engine(app.conf.shop_database)
session = orm.scoped_session(orm.sessionmaker(engine))

def book(entry):
    session.execute(text("insert into entries values (:entry)"), {"entry": entry})

@app.task
def commit(entry):
    book(entry)
    session.commit()

@app.task(bind=True)
def transfer(self, exits=False):
    atexit.register(session.commit)
    book("debit")
    note("start", self.request.id)
    sys.exit(3) if exits else wait_for_file("never")
    commit("credit")

@signals.task_revoked.connect
def alert(**_):
    commit("reported")
    note("reported")

@app.task
def failed(request, error, traceback):
    alert()
"""

STOPS = {
    "time_limit": "run_to_limit(lambda limit: transfer.s().set(time_limit=limit, link_error=failed.s()))",
    "terminate": "started(transfer.delay()); result.revoke(terminate=True)",
    "exit": "transfer.apply_async((True,), link_error=failed.s())",
}


@pytest.mark.databases
@pytest.mark.parametrize(
    ("stop", "ended"),
    [
        ("time_limit", ["FAILURE", "TimeLimitExceeded"]),
        pytest.param("terminate", ["REVOKED", "TaskRevokedError"], marks=slow),
        pytest.param("exit", ["FAILURE", "WorkerLostError"], marks=slow),
    ],
)
def test_no_later_code_commits_the_debit_of_a_stopped_task(database_url, deploy, stop, ended):
    side = deploy(WATCHED + TRANSFERS, settings={"shop_database": database_url}).start()
    found = side.script(f"""
        with engine.begin() as connection:
            connection.execute(text("create table entries (entry text)"))
        result = {STOPS[stop]}
        until(lambda: notes("reported"))
        outcome(commit.delay("next"))
        found = [outcome(result), sorted(set(session.scalars(text("select entry from entries"))))]
    """)
    assert found == [ended, ["next", "reported"]]


CATCHES = """
@app.task(bind=True)
def tolerant(self, reaction, rest_s):
    try:
        note("start", self.request.id)
        wait_for_file("never")
    except:
        time.sleep(rest_s)
        if reaction == "raise":
            raise ValueError("wrapped")
        if reaction == "replace":
            return self.replace(record.s())
    return "done"
"""


@pytest.mark.parametrize(
    "reaction", ["return", *(pytest.param(one, marks=slow) for one in ("raise", "replace"))]
)
def test_a_time_limit_is_final_whatever_the_task_catches(deploy, reaction):
    side = deploy(WATCHED + CATCHES).start()
    rest_s = side.differs("a stopped task has longer to clean up", celery=3600, chronosd=0)
    task_id, ended = side.script(f"""
        task = tolerant.s({reaction!r}, {rest_s}).on_error(errback.s())
        result = run_to_limit(lambda limit: task.clone().set(time_limit=limit) | record.s()).parent
        until(lambda: notes("errback", result.id))
        outcome(record.apply_async(task_id="next"))
        found = [result.id, outcome(result)]
    """)
    assert ended == ["FAILURE", "TimeLimitExceeded"]
    assert errors_of_errbacks(side, task_id) == ["TimeLimitExceeded"]
    assert [entry.id for entry in side.ledger.entries("recorded")] == ["next"]


@slow
def test_a_task_that_swallows_its_termination_stays_revoked(deploy):
    side = deploy(WATCHED + CATCHES).start()
    rest_s = side.differs("a stopped task has longer to clean up", celery=3600, chronosd=0)
    found = side.script(f"""
        result = started((tolerant.s("return", {rest_s}) | record.s()).delay().parent)
        result.revoke(terminate=True, signal="SIGKILL")
        outcome(result)
        outcome(record.apply_async(task_id="next"))
        found = outcome(result)
    """)
    assert found == ["REVOKED", "TaskRevokedError"]
    assert [entry.id for entry in side.ledger.entries("recorded")] == ["next"]


BACKLOG = """
@app.task(bind=True)
def hold(self):
    note("start", self.request.id)
    wait_for_file("never")

@app.task
def waits_for_the_errback():
    while not ledger.entries("errback"):
        time.sleep(0.01)
"""


def test_the_errback_of_a_stopped_task_does_not_wait_behind_the_backlog(deploy):
    side = deploy(WATCHED + BACKLOG)
    side.script("""
        hold.apply_async(task_id="held", time_limit=2, link_error=errback.s())
        for _ in range(40):
            waits_for_the_errback.delay()
    """)
    side.start()
    assert errors_of_errbacks(side, "held") == ["TimeLimitExceeded"]


FAILURES = """
@signals.task_failure.connect
def failure(sender, task_id, exception, einfo, **_):
    note("failure", task_id, f"{sender.name} {type(exception).__name__} {einfo.type.__name__}")
"""


def test_a_time_limit_sends_task_failure(deploy):
    side = deploy(WATCHED + BACKLOG + FAILURES).start()
    task_id, failures = side.script("""
        result = run_to_limit(lambda limit: hold.s().set(time_limit=limit, link_error=errback.s()))
        outcome(record.delay())
        found = [result.id, notes("failure", result.id)]
    """)
    failures = side.differs("a time limit is reported once", celery=failures[:1], chronosd=failures)
    assert failures == ["shop.hold TimeLimitExceeded TimeLimitExceeded"]
    assert errors_of_errbacks(side, task_id) == ["TimeLimitExceeded"]


@slow
def test_the_success_of_an_earlier_call_with_the_same_id_does_not_hide_a_time_limit(deploy):
    side = deploy(WATCHED + BACKLOG).start()
    side.script("""
        outcome(record.apply_async(task_id="sync-7"))
        hold.apply_async(task_id="sync-7", time_limit=0.3, link_error=errback.s())
    """)
    assert errors_of_errbacks(side, "sync-7") == ["TimeLimitExceeded"]


@slow
def test_task_revoked_names_the_signal(deploy):
    side = deploy(WATCHED + SIGNALS).start()
    side.script("started(query.apply_async(task_id='held')).revoke(terminate=True)")
    assert wait_until(lambda: side.notes("revoked", "held")) == ["SIGTERM"]


@slow
def test_a_stopped_member_ends_its_chord(deploy):
    side = deploy(WATCHED + BACKLOG).start()
    found = side.script("found = outcome(chord([record.s(), hold.s().set(time_limit=0.3)])(record.s()))")
    assert found == ["FAILURE", "ChordError"]


SIGNALS = """
from celery.exceptions import SoftTimeLimitExceeded

class Cancelled(Exception):
    pass

def cancel(*_):
    raise Cancelled

@app.task(bind=True)
def query(self):
    signal.signal(signal.SIGINT, cancel)
    try:
        note("start", self.request.id)
        wait_for_file("never")
    except (Cancelled, SoftTimeLimitExceeded) as error:
        note("caught", self.request.id, type(error).__name__)

@signals.task_revoked.connect
def revoked(request, signum, **_):
    note("revoked", request.id, signal.Signals(signum).name)
"""


@pytest.mark.parametrize(
    ("name", "caught"),
    [("SIGUSR1", "SoftTimeLimitExceeded"), pytest.param("SIGINT", "Cancelled", marks=slow)],
)
def test_revoke_delivers_a_signal_that_the_task_handles(deploy, name, caught):
    side = deploy(WATCHED + SIGNALS).start()
    found = side.script(f"""
        result = started(query.delay())
        result.revoke(terminate=True, signal={name!r})
        found = until(lambda: notes("caught", result.id))
        outcome(record.delay())
    """)
    assert found == [caught]
    revocations = side.differs("`revoke` only delivers SIGINT and SIGUSR1", celery=1, chronosd=0)
    assert len(side.ledger.entries("revoked")) == revocations


@slow
def test_a_stop_waits_for_the_report_of_a_task_that_meets_its_limit_meanwhile(deploy):
    side = deploy(WATCHED + BACKLOG).start()
    side.script("started(hold.apply_async(task_id='held', time_limit=3, link_error=errback.s()))")
    side.send(signal.SIGTERM)
    assert side.wait() == 0
    assert errors_of_errbacks(side, "held") == ["TimeLimitExceeded"]
