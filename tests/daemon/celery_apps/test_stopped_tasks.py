"""Stopped and lost tasks, in situations that ``celery worker`` does not have."""

import pytest

from chronosd import State
from tests.support.processes import wait_gone
from tests.support.waiting import wait_until

slow = pytest.mark.slow

TALKS = """
import logging

@app.task(bind=True)
def talks(self):
    logging.getLogger("job").warning("halfway")
    hold.run("never")
"""


def dead_letter(inspector, task_id):
    return wait_until(lambda: (task := inspector.find_task(task_id)).state is State.ARCHIVED and task)


@pytest.mark.parametrize("options", [{}, pytest.param({"preload": False}, marks=slow)])
def test_a_paused_queue_does_not_delay_the_report_which_keeps_the_log_and_stack(project, inspector, options):
    one = project(more=TALKS, workers=1, **options).start()
    one.script("talks.apply_async(task_id='held'); until(ledger.starts)")
    (worker,) = one.worker_pids()
    inspector.pause("celery")
    one.script("app.control.revoke('held', terminate=True)")
    task = dead_letter(inspector, "held")
    assert [line.text for line in task.log.lines] == ["halfway"]
    assert "in wait_for_file" in task.stack
    (report,) = one.ledger.entries("task_revoked")
    assert (report.note, report.pid != worker) == ("terminated", True)
    wait_gone([worker])


def test_a_task_that_retries_at_its_time_limit_runs_again_in_a_new_process(project):
    more = """
        @app.task(bind=True)
        def retries(self):
            try:
                return "again" if self.request.retries else hold.run("never")
            except BaseException:
                raise self.retry(countdown=0, time_limit=3600)

        @signals.task_prerun.connect
        def before(**_):
            note("prerun")
    """
    one = project(more=more, workers=1).start()
    assert one.script("found = outcome(retries.apply_async(time_limit=2))") == ["SUCCESS", "again"]
    assert len({entry.pid for entry in one.ledger.entries("prerun")}) == 2
    assert not one.ledger.entries("task_failure")


@slow
def test_a_stop_is_still_reported_if_its_reporter_is_killed(project, inspector):
    more = """
        @signals.worker_process_init.connect
        def dies_as_the_first_reporter(**_):
            if ledger.starts() and not ledger.entries("died"):
                note("died")
                os.kill(os.getpid(), signal.SIGKILL)
    """
    one = project(more=more, workers=1, retry={"base": "10ms"}).start()
    found = one.script("found = outcome(hold_late.apply_async(('never',), task_id='held', time_limit=2))")
    assert found == ["FAILURE", "TimeLimitExceeded"]
    assert "TimeLimitExceeded" in dead_letter(inspector, "held").message.last_err
    assert (one.ledger.starts(), len(one.ledger.entries("died"))) == ({"held": 1}, 1)


@slow
def test_a_task_may_ignore_its_second_delivery_after_the_death_of_its_daemon(project, inspector):
    more = """
        @app.task(bind=True, acks_late=True)
        def once(self):
            if ledger.starts():
                raise Ignore
            hold.run("never")
    """
    one = project(more=more, workers=1).start()
    one.script("once.apply_async(task_id='held', link_error=errback.s()); until(ledger.starts)")
    one.kill()
    one.start()
    wait_until(lambda: (stats := inspector.queue_stats("celery")).pending + stats.active + stats.retry == 0)
    assert one.script("outcome(record.delay()); found = app.AsyncResult('held').state") == "PENDING"
    assert one.notes("errback", "held") == []


@slow
def test_a_task_without_a_result_is_reported_as_lost_while_the_backend_is_down(project, proxy):
    proxy.mode = "refuse"
    one = project(backend_url=proxy.url, settings={"task_ignore_result": True}, workers=1).start()
    one.script("crash.apply_async((1,), task_id='lost', link_error=errback.s())")
    assert wait_until(lambda: one.notes("errback", "lost")) == ["WorkerLostError"]


@slow
def test_sentry_is_flushed_before_an_interrupted_worker_exits(project):
    more = """
        import sentry_sdk

        class Notes(sentry_sdk.transport.Transport):
            def capture_envelope(self, envelope):
                pass

            def flush(self, *_, **__):
                note("flushed")

        sentry_sdk.init("http://key@127.0.0.1:1/1", transport=Notes, auto_enabling_integrations=False)
    """
    one = project(more=more, workers=1).start()
    (worker,) = one.worker_pids()
    one.script("outcome(exits.delay())")
    assert worker in [entry.pid for entry in one.ledger.entries("flushed")]


@slow
def test_an_old_worker_s_task_is_reported_after_a_reload(project):
    one = project(workers=1, overlap_workers=True).start()
    one.script("started(hold.apply_async(('never',), task_id='held'))")
    assert one.run_command("reload", "--wait").returncode == 0
    one.script("app.control.revoke('held', terminate=True)")
    assert wait_until(lambda: one.notes("task_revoked", "held")) == ["terminated"]
    one.wait_workers(1)


def test_a_stop_that_cuts_a_task_off_names_it_and_leaves_no_report_of_a_crash(project, inspector):
    one = project(workers=1, shutdown_timeout="100ms").start()
    one.script("started(hold.apply_async(('never',), task_id='held'))")
    assert one.stop() == 0
    (warning,) = [record for record in one.log_records() if "cut off" in record["event"]]
    assert (warning["level"], warning["task_id"]) == ("warning", "held")
    assert "shutdown_timeout" in warning["event"]
    one.start()
    error = dead_letter(inspector, "held").message.last_err
    assert "A stop of the daemon cut the task off" in error
    assert "prematurely" not in error


@slow
def test_an_outcome_counts_if_the_lost_lease_is_not_reported_yet(project, proxy, redis_url, inspector):
    leases = {"recover_min_idle": "2s", "heartbeat_interval": "200ms", "recover_interval": "200ms"}
    cut_off = project(redis_url=proxy.url, backend_url=redis_url, workers=1, **leases).start()
    cut_off.script(
        "started((hold.s('go').set(task_id='held') | record.s().set(task_id='next')).delay().parent)"
    )
    inspector.pause("celery")
    other = project(workers=1, **leases).start()
    proxy.mode = "refuse"
    wait_until(lambda: inspector.find_task("held").state is not State.ACTIVE)
    proxy.mode = "pass"
    (cut_off.directory / "go").touch()
    assert other.script("found = outcome(app.AsyncResult('held'))") == ["SUCCESS", "released"]
    inspector.resume("celery")
    assert other.script("found = outcome(app.AsyncResult('next'))") == ["SUCCESS", None]
    wait_until(lambda: (stats := inspector.queue_stats("celery")).pending + stats.active + stats.retry == 0)
    assert inspector.queue_stats("celery").archived == 0
    assert cut_off.ledger.starts() + other.ledger.starts() == {"held": 1, "next": 1}


@slow
def test_a_worker_is_replaced_after_it_has_interrupted_a_native_handler(project, client, inspector):
    more = """
        from chronosd import handler

        @handler("native", max_retry=0)
        def native():
            note("native")
            wait_for_file("never")
    """
    one = project(more=more, handlers=["shop"], workers=1).start()
    task_id = client.enqueue("native", {}, queue="celery").id
    (began,) = wait_until(lambda: one.ledger.entries("native"))
    client.cancel(task_id, "celery")
    assert dead_letter(inspector, task_id).message.last_err == "cancelled"
    one.script("outcome(record.delay())")
    assert one.ledger.entries("start")[0].pid != began.pid
