"""What a Celery application sees of its tasks under a daemon."""

import json

import pytest

from chronosd import Client, State
from tests.support.waiting import LONG_S, wait_until

SCENARIOS = """
calls = {
    "plain": lambda: add.delay(2, 3),
    "by name": lambda: app.send_task("shop.add", (1, 1)),
    "large numbers": lambda: echo.delay([2**70, "\\ud800"]),
    "compressed": lambda: add.apply_async((4, 4), compression="gzip"),
    "request": lambda: describe.apply_async(headers={"tenant": "acme"}),
    "topic": lambda: describe.apply_async(queue="feeds", routing_key="feed.rss"),
    "failure": lambda: fail_unless.delay("absent"),
    "expected failure": lambda: expected_failure.delay(),
    "retries": lambda: flaky.delay(3),
    "too many retries": lambda: flaky.delay(9),
    "replaced": lambda: replaced.delay(1),
    "rejected": lambda: requeued_once.delay(),
    "get in a task": lambda: waits_for_another.delay(),
    "soft limit": lambda: cleans_up.delay(),
    "hard limit": lambda: hold.apply_async(("never",), time_limit=0.3),
    "countdown": lambda: add.apply_async((1, 2), countdown=0.2),
    "expired": lambda: add.apply_async((1, 2), countdown=0.3, expires=0.1),
    "chain": lambda: (add.s(1, 2) | add.s(10) | add.s(100)).delay(),
    "broken chain": lambda: (fail_unless.s("absent") | add.s(1)).delay(),
    "chord": lambda: chord([add.s(n, n) for n in range(5)])(total.s()),
    "broken chord": lambda: chord([add.s(1, 1), fail_unless.s("absent")])(total.s()),
    "map": lambda: total.map([[1, 2], [3]]).delay(),
    "killed": lambda: crash.delay(1),
}
found = {name: outcome(call()) for name, call in calls.items()}
"""

REQUEST = {"is_main_thread": True, "is_eager": False, "has_own_id": True}
OUTCOMES = {
    "plain": ["SUCCESS", 5],
    "by name": ["SUCCESS", 2],
    "large numbers": ["SUCCESS", [2**70, "\ud800"]],
    "compressed": ["SUCCESS", 8],
    "request": ["SUCCESS", REQUEST | {"routing_key": "celery", "tenant": "acme"}],
    "topic": ["SUCCESS", REQUEST | {"routing_key": "feed.rss", "tenant": None}],
    "failure": ["FAILURE", "KeyError"],
    "expected failure": ["FAILURE", "ValueError"],
    "retries": ["SUCCESS", 3],
    "too many retries": ["FAILURE", "MaxRetriesExceededError"],
    "replaced": ["SUCCESS", 101],
    "rejected": ["SUCCESS", "second delivery"],
    "get in a task": ["FAILURE", "RuntimeError"],
    "soft limit": ["SUCCESS", "cleaned up"],
    "hard limit": ["FAILURE", "TimeLimitExceeded"],
    "countdown": ["SUCCESS", 3],
    "expired": ["REVOKED", "TaskRevokedError"],
    "chain": ["SUCCESS", 113],
    "broken chain": ["FAILURE", "KeyError"],
    "chord": ["SUCCESS", 20],
    "broken chord": ["FAILURE", "ChordError"],
    "map": ["SUCCESS", [3, 3]],
    "killed": ["FAILURE", "WorkerLostError"],
}


def archived(tasks, task_id, queue="celery"):
    def found():
        task = tasks.show_task(queue, task_id)
        return task.state is State.ARCHIVED and task

    return wait_until(found, what=f"the dead letter {task_id}")


def wait_gone(tasks, task_id):
    wait_until(lambda: Client.sharing(tasks).status(task_id, "celery").state is None)


def test_the_scenarios_end_as_in_celery(running):
    assert running.script(SCENARIOS) == OUTCOMES


@pytest.mark.slow
def test_celery_s_own_worker_ends_the_scenarios_in_the_same_way(project, proxy):
    one = project(settings={"broker_url": proxy.url, "broker_transport": None})
    with one.celery_worker():
        assert one.script(SCENARIOS) == OUTCOMES


def test_sys_exit_counts_as_a_lost_worker(running):
    assert running.script("found = outcome(exits.delay())") == ["FAILURE", "WorkerLostError"]


def test_a_dead_letter_has_the_task_s_stack_and_a_rerun_continues_its_chain(running, tasks, tmp_path):
    first, last = running.script(f"""
        result = (fail_unless.s({str(tmp_path / "fixed")!r}) | add.s(1)).delay()
        outcome(result)
        found = [result.parent.id, result.id]
    """)
    dead = archived(tasks, first)
    assert dead.message.last_err == "KeyError: 'customer'"
    assert "in fail_unless" in dead.stack
    assert "in look_up" in dead.stack

    (tmp_path / "fixed").touch()
    assert running.run_command("task", "run", "celery", first).returncode == 0
    rerun = f"until(lambda: app.backend.get_task_meta({last!r}, cache=False)['result'] == 2)"
    running.script(rerun)
    assert running.ledger.starts()[first] == 2


def test_retries_expected_errors_and_ignored_tasks_leave_no_dead_letter(running, tasks):
    ids = running.script("""
        results = [flaky.delay(3), expected_failure.delay()]
        [outcome(result) for result in results]
        results.append(ignored.delay())
        until(lambda: results[-1].state == "DONE")
        found = [result.id for result in results]
    """)
    for task_id in ids:
        for suffix in ("", "+1", "+2"):
            wait_gone(tasks, task_id + suffix)
    assert running.ledger.starts()[ids[0]] == 4


def test_messages_may_share_an_id_or_have_one_that_no_task_can_have(running):
    running.script("""
        for number in range(5):
            record.apply_async(task_id="shared", countdown=0.3)
        found = outcome(add.apply_async((1, 2), task_id="x" * 2000))
        assert found == ["SUCCESS", 3]
        until(lambda: ledger.starts()["shared"] == 5)
    """)
    assert running.ledger.starts()["shared"] == 5


def test_content_that_is_not_accepted_is_never_decoded(running, tasks, tmp_path):
    task_id = running.script(f"""
        class Unpickled:
            def __reduce__(self):
                return os.mkdir, ({str(tmp_path / "decoded")!r},)
        found = echo.apply_async((Unpickled(),), serializer="pickle").id
    """)
    assert "ContentDisallowed" in archived(tasks, task_id).message.last_err
    assert not (tmp_path / "decoded").exists()


def test_the_error_for_an_unknown_task_points_to_the_application(running, tasks):
    running.script("app.send_task('shop.absent', task_id='absent')")
    error = wait_until(lambda: tasks.show_task("celery", "absent").message.last_err)
    assert error.startswith("no handler for kind 'shop.absent'")
    assert "reload or restart the daemon" in error
    assert error.endswith("the application in the key celery must import its module")
    tasks.delete_task("absent")


def test_a_command_enqueues_a_celery_task_in_the_form_of_apply_async(running, tasks):
    def enqueue(args):
        return running.run_command("enqueue", "shop.record", json.dumps(args), "--queue", "celery")

    assert enqueue({"kwargs": {"label": "by command"}}).returncode == 0
    wait_until(lambda: [entry for entry in running.ledger.entries("start") if entry.note == "by command"])
    form = '{"args": [...], "kwargs": {...}}'
    with Client(running.redis_url, namespace=running.namespace, timeout=LONG_S) as client:
        for wrong in ({"label": "x"}, {"args": "(1, 2)", "kwargs": "{}"}):
            assert form in enqueue(wrong).stderr
            task = client.enqueue("shop.record", wrong, queue="celery")
            assert form in archived(tasks, task.id).message.last_err


# -- lost workers ---------------------------------------------------------------------------------------


def test_a_killed_task_is_not_repeated_and_celery_learns_of_it(running, tasks):
    task_id, ended = running.script("""
        result = crash.apply_async((1,), link_error=errback.s())
        found = [result.id, outcome(result)]
    """)
    assert ended == ["FAILURE", "WorkerLostError"]
    error = archived(tasks, task_id).message.last_err
    assert "WorkerLostError" in error
    assert "SIGKILL" in error
    assert not running.log_records("task interrupted, will retry")
    assert running.notes("errback", task_id) == running.notes("task_failure", task_id) == ["WorkerLostError"]
    assert running.ledger.starts()[task_id] == 1

    tasks.run_task(task_id)
    wait_gone(tasks, task_id)
    assert running.ledger.starts()[task_id] == 2


def test_a_chord_ends_when_a_member_is_killed(running):
    found = running.script("found = outcome(chord([add.s(1, 1), crash.s(1)])(total.s()))")
    assert found == ["FAILURE", "ChordError"]


@pytest.mark.parametrize(
    ("call", "expected"),
    [
        ("crash_late.delay(2)", ["SUCCESS", "survived"]),
        ("crash_late.delay(9)", ["FAILURE", "WorkerLostError"]),
        ("crash_rejected.delay(9)", ["FAILURE", "WorkerLostError"]),
    ],
)
def test_with_acks_late_a_task_has_max_crashes_attempts(project, call, expected):
    one = project(retry={"base": "10ms"}).start()
    task_id, ended = one.script(f"result = {call}; found = [result.id, outcome(result)]")
    assert ended == expected
    assert one.ledger.starts()[task_id] == 3


def test_celery_learns_of_a_loss_even_with_max_crashes_of_one(project):
    one = project(max_crashes=1).start()
    assert one.script("found = outcome(crash.delay(1))") == ["FAILURE", "WorkerLostError"]


def test_the_log_has_the_stack_of_a_task_at_its_time_limit(running):
    running.script("hold.apply_async(('never',), task_id='overdue', time_limit=0.3)")
    (line,) = wait_until(
        lambda: [one for one in running.log_records("task archived") if one["task_id"] == "overdue"]
    )
    assert "Interrupted" in line["stack"]


def test_a_task_that_outlasts_its_time_limit_is_killed_and_reported(running):
    assert running.script("found = outcome(unstoppable.delay())") == ["FAILURE", "TimeLimitExceeded"]


DIES_AFTER = """
    from celery.backends.redis import RedisBackend

    def dying(self, *args, usual=RedisBackend.{method}, **kwargs):
        usual(self, *args, **kwargs)
        if not ledger.entries("died"):
            note("died")
            os.kill(os.getpid(), signal.SIGKILL)

    RedisBackend.{method} = dying
"""
UNORDERED = """
    app.conf.result_backend_transport_options["result_chord_ordered"] = False
"""


@pytest.mark.parametrize("method", ["store_result", "on_chord_part_return"])
def test_a_kill_after_the_result_is_stored_keeps_it_and_ends_the_chord_once(project, method):
    one = project(more=DIES_AFTER.format(method=method), workers=1).start()
    member, ended = one.script("""
        result = chord([early.s(0)])(record.si("callback"))
        outcome(result)
        outcome(add.delay(1, 1))
        found = [ledger.entries("start")[0].id, outcome(result)]
    """)
    assert ended == ["SUCCESS", None]
    assert one.stop() == 0
    assert [entry.note for entry in one.ledger.entries("start")] == ["early", "callback"]
    assert one.notes("task_failure", member) == []


def test_an_unordered_chord_counts_a_killed_member_once(project, inspector):
    one = project(more=UNORDERED + DIES_AFTER.format(method="on_chord_part_return"), workers=1).start()
    one.script("""
        members = [add.s(1, 1).set(task_id="killed"), add.s(2, 2).set(task_id="last", countdown=3600)]
        chord(members)(total.s().set(task_id="callback"))
    """)
    wait_gone(inspector, "killed")
    assert one.run_command("task", "run", "celery", "last").returncode == 0
    assert one.script("found = outcome(app.AsyncResult('callback'))") == ["SUCCESS", 6]
    assert len(one.ledger.entries("died")) == 1


DIES_SENDING = """
    import logging
    from celery.canvas import Signature

    logging.getLogger("chronosd.errors").addFilter(lambda record: note("reported"))
    app.conf.update(result_chord_join_timeout={join_timeout_s}, broker_connection_timeout=0.5)

    def dying(self, *args, usual=Signature.delay, **kwargs):
        if ledger.entries("died"):
            return usual(self, *args, **kwargs)
        if {has_sent}:
            usual(self, *args, **kwargs)
        note("died")
        os.kill(os.getpid(), signal.SIGKILL)

    Signature.delay = dying

    @app.task(ignore_result=True)
    def quiet():
        pass
"""


def dying_in_chord(project, *, has_sent, more=""):
    """Celery's claim lasts 5 s, or else two hours: nothing may wait for it once the callback is sent."""
    more += DIES_SENDING.format(join_timeout_s=3600 if has_sent else 1, has_sent=has_sent)
    return project(more=more, workers=1, retry={"base": "10ms"}).start()


def callbacks_run(one, inspector):
    wait_gone(inspector, one.ledger.entries("start")[0].id)
    assert one.stop() == 0
    assert len(one.ledger.entries("died")) == 1
    return [entry.note for entry in one.ledger.entries("start")].count("callback")


@pytest.mark.parametrize(("member", "has_sent"), [("early", False), ("late", False), ("early", True)])
def test_a_kill_while_a_chord_sends_its_callback_runs_it_once(project, inspector, member, has_sent):
    one = dying_in_chord(project, has_sent=has_sent)
    ended = one.script(f"found = outcome(chord([{member}.s(0)])(record.si('callback')))")
    assert (ended, callbacks_run(one, inspector)) == (["SUCCESS", None], 1)
    assert len(one.ledger.entries("reported")) == (member == "late")


def test_a_kill_while_an_unordered_chord_sends_its_callback(project, inspector):
    """Before 5.7, Celery would count the member twice, so the callback stays unsent."""
    one = dying_in_chord(project, has_sent=False, more=UNORDERED)
    has_claims = one.script("""
        result = chord([early.s(0)])(record.si("callback"))
        if found := hasattr(app.backend, "_chord_claim_extend_script"):
            outcome(result)
        else:
            outcome(result.parent.results[0])
    """)
    assert callbacks_run(one, inspector) == has_claims


def test_a_member_that_waits_for_its_chord_keeps_the_cause_of_death(project, inspector):
    one = dying_in_chord(project, has_sent=False)
    one.script("chord([quiet.s().set(task_id='member')])(record.si('callback'))")
    assert "SIGKILL" in archived(inspector, "member").message.last_err


def test_a_chord_does_not_repeat_a_callback_that_it_may_have_sent(project, inspector):
    one = dying_in_chord(project, has_sent=True)
    has_claims = one.script("""
        outcome(chord([early.s(0)], record.si("callback") | add.si(1, 1)).apply_async())
        found = hasattr(app.backend, "_chord_claim_extend_script")
    """)
    assert callbacks_run(one, inspector) == 1
    errors = one.log_records("a chord's callback may be lost: its worker died while sending it")
    assert len(errors) == has_claims


LEAVES_NO_STATE = """
    import time
    from celery.canvas import Signature

    app.conf.result_chord_join_timeout = 3600  # a member that waited for the claim would not end

    def dying(self, *args, usual=Signature.delay, **kwargs):
        sent = usual(self, *args, **kwargs)
        if self.task != callback.name or ledger.entries("died"):
            return sent
        while not ledger.entries("released"):
            time.sleep(0.01)
        note("died")
        os.kill(os.getpid(), signal.SIGKILL)

    Signature.delay = dying

    @app.task(bind=True)
    def callback(self, how):
        note("start", self.request.id, "callback")
        if how == "ignore":
            raise Ignore
        if how == "replace":
            return self.replace(add.si(1, 1).set(countdown=3600) | add.s(1))
"""


@pytest.mark.parametrize("how", ["ignore", "replace", "forget"])
def test_a_chord_does_not_repeat_a_callback_that_has_left_no_state(project, inspector, how):
    one = project(more=LEAVES_NO_STATE, workers=2, retry={"base": "10ms"}).start()
    one.script(f"chord([early.s(0)])(callback.si({how!r}).set(task_id='callback'))")
    wait_until(lambda: one.ledger.starts()["callback"])
    wait_gone(inspector, "callback")
    assert one.script("(result := app.AsyncResult('callback')).forget(); found = result.state") == "PENDING"
    one.ledger.write("released", "-")
    wait_gone(inspector, one.ledger.entries("start")[0].id)
    wait_gone(inspector, "callback")
    assert callbacks_run(one, inspector) == 1


def test_a_subtask_of_a_member_does_not_pass_for_the_callback(project, inspector):
    more = """
    @app.task(bind=True)
    def fans_out(self):
        note("start", self.request.id)
        add.apply_async((1, 1), task_id="subtask")
"""
    one = dying_in_chord(project, has_sent=False, more=more)
    ended, kept_s = one.script("""
        result = chord([fans_out.s()])(record.si("callback"))
        key = app.backend.get_key_for_group(result.parent.id, ".ran")
        until(lambda: app.backend.client.exists(key))
        found = [outcome(result), app.backend.client.ttl(key)]
    """)
    assert (ended, callbacks_run(one, inspector)) == (["SUCCESS", None], 1)
    assert 0 < kept_s <= 86400


@pytest.mark.parametrize(("outage", "ignore_result"), [("swallow", True), ("refuse", False)])
def test_a_callback_that_stores_nothing_outlasts_the_backend(
    project, inspector, proxy, outage, ignore_result
):
    more = f"""
        @app.task(bind=True, ignore_result={ignore_result})
        def callback(self):
            note("start", self.request.id)
            raise Ignore
    """
    one = project(more=more, backend_url=proxy.url, settings={"redis_socket_timeout": 3600}).start()
    one.script("""
        waiting = callback.si().set(task_id="callback", countdown=3600)
        outcome(chord([add.s(1, 1).set(task_id="member")])(waiting).parent.results[0])
    """)
    wait_gone(inspector, "member")
    proxy.mode = outage
    inspector.run_task("callback", "celery")
    wait_gone(inspector, "callback")
    assert one.ledger.starts()["callback"] == 1
    assert not one.log_records("task failed, will retry")


def test_a_stop_while_a_callback_records_its_run_keeps_its_outcome(project, inspector):
    more = """
        from celery.backends.redis import RedisBackend

        def stalling(self, group_id, key="", usual=RedisBackend.get_key_for_group):
            if key == ".ran":
                note("stalled")
                wait_for_file("never")
            return usual(self, group_id, key)

        RedisBackend.get_key_for_group = stalling
    """
    one = project(more=more).start()
    one.script("""
        result = chord([add.s(1, 1)])(total.s().set(task_id="callback"))
        until(lambda: ledger.entries("stalled"))
        result.revoke(terminate=True)
    """)
    wait_gone(inspector, "callback")
    assert one.script("found = outcome(app.AsyncResult('callback'))") == ["SUCCESS", 2]


def test_a_chord_does_not_repeat_a_callback_whose_id_no_task_can_have(project, inspector):
    one = dying_in_chord(project, has_sent=True)
    one.script("""
        chord([early.s(0)])(record.si("callback").set(task_id="report" + chr(7), countdown=3600))
        until(lambda: ledger.entries("died"))
    """)
    assert callbacks_run(one, inspector) == 0
    assert inspector.queue_stats("celery").scheduled == 1


def test_a_failure_stays_final_when_the_platform_terminates_every_process(project, inspector):
    more = """
        import subprocess

        @app.task(bind=True)
        def converts(self):
            note("start", self.request.id)
            os.kill(os.getpid(), signal.SIGTERM)
            subprocess.run(["sh", "-c", "kill $$"], check=True)
    """
    one = project(more=more).start()
    task_id = one.script("found = converts.delay().id")
    assert "CalledProcessError" in archived(inspector, task_id).message.last_err
    assert one.notes("task_failure", task_id) == ["CalledProcessError"]


# -- revoke ---------------------------------------------------------------------------------------------


def test_a_revoked_task_never_starts_even_if_it_is_sent_later(running):
    delayed, unsent, states = running.script("""
        delayed = record.apply_async(countdown=3600)
        delayed.revoke()
        app.control.revoke("unsent")
        unsent = record.apply_async(task_id="unsent")
        found = [delayed.id, unsent.id, [delayed.state, outcome(unsent)[0]]]
    """)
    assert states == ["REVOKED", "REVOKED"]
    assert running.run_command("task", "run", "celery", delayed).returncode == 0
    for task_id in (delayed, unsent):
        assert wait_until(lambda task_id=task_id: running.notes("task_revoked", task_id)) == ["revoked"]
        assert not running.ledger.starts()[task_id]


def test_a_revoked_member_ends_its_chord(running):
    found = running.script("""
        app.control.revoke("member")
        found = outcome(chord([add.s(1, 1), add.s(2, 2).set(task_id="member")])(total.s()))
    """)
    assert found == ["FAILURE", "ChordError"]


def test_revoke_spares_a_running_task(running, tmp_path):
    found = running.script(f"""
        result = started(hold.delay({str(tmp_path / "go")!r}))
        result.revoke()
        during = result.state
        Path({str(tmp_path / "go")!r}).touch()
        found = [during, outcome(result)]
    """)
    assert found == ["PENDING", ["SUCCESS", "released"]]


@pytest.mark.parametrize("name", ["hold", "hold_late"])
def test_terminate_interrupts_a_running_task(running, tasks, name):
    task_id, ended = running.script(f"""
        result = started({name}.delay("never"))
        result.revoke(terminate=True)
        found = [result.id, outcome(result)]
    """)
    assert ended == ["REVOKED", "TaskRevokedError"]
    assert archived(tasks, task_id).message.last_err == "cancelled"
    assert running.notes("task_revoked", task_id) == ["terminated"]


def test_revoke_finds_the_application_in_another_thread(running):
    found = running.script("""
        result = record.apply_async(countdown=3600)
        thread = threading.Thread(target=result.revoke)
        thread.start()
        thread.join()
        found = result.state
    """)
    assert found == "REVOKED"


def test_terminate_ends_the_result_of_a_task_that_has_to_be_killed(running, tasks):
    task_id, state = running.script("""
        result = unstoppable.apply_async(time_limit=3600)
        until(lambda: any(entry.id == result.id for entry in ledger.entries("unstoppable")))
        result.revoke(terminate=True)
        found = [result.id, result.state]
    """)
    assert state == "REVOKED"
    assert archived(tasks, task_id).message.last_err == "cancelled"


# -- hidden arguments -----------------------------------------------------------------------------------


def test_hidden_arguments_stay_hidden_in_retries_and_in_the_log(project, inspector):
    more = """
        @app.task(autoretry_for=(KeyError,), max_retries=1, default_retry_delay=0)
        def logs_in(password, token):
            look_up("session")

        @app.task(bind=True)
        def pages(self, number):
            raise self.retry((2,), countdown=0) if number == 1 else KeyError
    """
    one = project(more=more).start()
    one.script("""
        logs_in.apply_async(("s3cret",), {"token": "s3cret"}, argsrepr="(***)", kwargsrepr="{***}")
        pages.delay(1)
    """)
    wait_until(lambda: inspector.queue_stats("celery").archived == 2)
    assert {task.kind: task.args for task in inspector.list_tasks("celery", "archived").tasks} == {
        "shop.logs_in": {"args": "(***)", "kwargs": "{***}"},
        "shop.pages": {"args": "(2,)", "kwargs": "{}"},
    }
    assert one.stop() == 0
    assert "raised unexpected" in one.log_text()
    assert "s3cret" not in one.log_text()
