"""The records of Celery's tasks."""

from chronosd.ipc.metrics import PROCESSED
from tests.support.interfaces.scrape import address, scrape, total
from tests.support.waiting import wait_until

MASKED = """
import logging
from celery import signals

class Mask(logging.Formatter):
    def format(self, record):
        return super().format(record).replace("hunter2", "***")

@signals.after_setup_logger.connect
def add_mask(logger, **_):
    logger.handlers[0].setFormatter(Mask())
"""


def endings(inspector, count):
    wait_until(lambda: len(inspector.ended_tasks().tasks) >= count, what=f"{count} records")
    wait_until(lambda: not (stats := inspector.queue_stats("celery")).pending and not stats.active)
    return sorted(
        (task.kind, task.outcome, task.attempt, task.result or task.error)
        for task in inspector.ended_tasks().tasks
    )


def test_a_record_has_celerys_id_outcome_result_and_retries(project, client, inspector, redis, ns):
    one = project(history={"keep": "1d"}, workers=1).start()
    replaced = one.script("""
        flaky.delay(2)
        expected_failure.delay()
        ignored.delay()
        echo.delay("redis://app:hunter2@db")
        echo.apply_async(("late",), expires=-1)
        echo.apply_async(kwargs={"password": "hunter2"}, kwargsrepr="{'password': ...}")
        found = replaced.delay(1).id
    """)
    client.enqueue("shop.total", {"args": [[1, 2]]}, queue="celery")  # its first task only sends the message
    assert endings(inspector, 9) == [
        ("shop.add", "succeeded", 1, "101"),
        ("shop.echo", "expired", 1, ""),
        ("shop.echo", "succeeded", 1, ""),
        ("shop.echo", "succeeded", 1, "'redis://app:***masked***@db'"),
        ("shop.expected_failure", "failed", 1, "ValueError: expected"),
        ("shop.flaky", "succeeded", 3, "2"),
        ("shop.ignored", "ignored", 1, "celery.exceptions.Ignore"),
        ("shop.replaced", "ignored", 1, "celery.exceptions.Ignore: Replaced by new task"),
        ("shop.total", "succeeded", 1, "3"),
    ]
    assert {task.kind for task in inspector.ended_tasks(task_id=replaced).tasks} == {
        "shop.add",
        "shop.replaced",
    }
    (hidden,) = inspector.ended_tasks(text="password").tasks
    assert hidden.args == """{"args":"()","kwargs":"{'password': ...}"}"""
    stored = str(redis.xrange(ns.queue("celery").ended))
    assert "opaque" not in stored
    assert "hunter2" not in stored


def test_a_task_that_never_ran_has_its_own_id_and_kind_and_no_run_time(project, inspector):
    one = project(history={"keep": "1d"}, workers=1).start()
    one.script("""
        echo.apply_async(task_id="deleted", countdown=600)
        echo.apply_async(task_id="late", expires=-1)
    """)
    inspector.cancel("deleted")
    endings(inspector, 2)
    assert {(task.id, task.kind, task.outcome, task.took_s) for task in inspector.ended_tasks().tasks} == {
        ("deleted", "shop.echo", "cancelled", None),
        ("late", "shop.echo", "expired", None),
    }


def test_with_a_mask_on_the_log_a_record_has_only_the_type_of_its_error(project, inspector):
    one = project(history={"keep": "1d"}, workers=1, more=MASKED).start()
    one.script("expected_failure.delay(), fail_unless.delay('never')")
    assert endings(inspector, 2) == [
        ("shop.expected_failure", "failed", 1, "ValueError"),
        ("shop.fail_unless", "archived", 1, "KeyError"),
    ]


def test_a_search_finds_an_argument_as_the_caller_has_written_it(project, inspector):
    names = ["O'Brien", "OBrien", 'Joe\'s "Diner"', "C:\\new\\Müller's", "two\nlines"]
    one = project(history={"keep": "1d"}, workers=1)
    ids = one.script(f"""
        def send(name):
            plain = echo.apply_async((name,), ignore_result=True)
            own = echo.apply_async((name,), ignore_result=True, argsrepr=repr((name,)))
            return [plain.id, own.id]

        found = {{name: send(name) for name in {names!r}}}
    """)
    for name in names:
        pending = inspector.search_tasks("celery", "pending", text=name).tasks
        assert {task.id for task in pending} == set(ids[name]), name
    one.start()
    endings(inspector, 2 * len(names))
    for name in names:
        assert {task.id for task in inspector.ended_tasks(text=name).tasks} == set(ids[name]), name


MAIL = """
@app.task
def mail(body, to, fails=False, **options):
    assert not fails
"""


def test_an_argument_after_a_long_one_is_found_unless_the_caller_has_hidden_it(project, inspector):
    one = project(history={"keep": "1d"}, workers=1, more=MAIL).start()
    one.script("""
        body, to, secret = "Dear customer, " * 500, "anna@example.com", "hunter2"
        mail.apply_async((body, to), task_id="positional")
        mail.apply_async([body, to], task_id="list")
        mail.apply_async(kwargs={"body": body, "to": to}, task_id="named")
        mail.apply_async((body, to), {"token": secret}, kwargsrepr="{...}", task_id="hidden kwargs")
        mail.apply_async((body, secret), {"a": body, "cc": to}, argsrepr="(...)", task_id="hidden args")
        mail.apply_async((body, secret), argsrepr=repr((body[:900], to, body[:900])), task_id="own")
        mail.apply_async((body, to), {"fails": True}, task_id="dead letter")
    """)
    endings(inspector, 7)
    assert {task.id for task in inspector.ended_tasks(text="anna@example.com").tasks} == {
        *("positional", "list", "named", "hidden kwargs", "hidden args", "own", "dead letter")
    }
    assert not inspector.ended_tasks(text="hunter2").tasks


def test_a_mask_beyond_celerys_cut_still_hides_its_argument(project, inspector):
    more = """
@app.task(bind=True)
def retried(self, body, iban):
    if not self.request.retries:
        raise self.retry(countdown=0)
"""
    one = project(history={"keep": "1d"}, workers=1, more=more).start()
    one.script("""
        from celery.signals import before_task_publish
        from celery.utils.saferepr import saferepr

        body = "Dear customer, " * 500
        retried.delay(body=body, iban="shown")
        masked = saferepr({"body": body, "iban": "***"}, 1024)
        retried.apply_async(kwargs={"body": body, "iban": "hunter2"}, kwargsrepr=masked)

        @before_task_publish.connect
        def mask(headers, **_):
            headers["kwargsrepr"] = headers["kwargsrepr"].replace("hunter2", "***")

        retried.delay(body=body, iban="hunter2")
    """)
    wait_until(lambda: len(inspector.ended_tasks(outcome="succeeded").tasks) == 3)
    assert inspector.ended_tasks(outcome="succeeded", text="shown").tasks
    assert not inspector.ended_tasks(text="hunter2").tasks


def test_without_values_long_arguments_are_not_recorded(project, inspector):
    one = project(history={"keep": "1d", "values": False}, workers=1, more=MAIL).start()
    one.script("mail.delay('x' * 5000, 'anna@example.com')")
    endings(inspector, 1)
    assert inspector.ended_tasks().tasks[0].args == ""


def test_an_error_in_throws_is_counted_as_a_failure(project, inspector):
    one = project(history={"keep": "1d"}, workers=1, http={"listen": "127.0.0.1:0"}).start()
    one.script("expected_failure.delay(), add.delay(1, 2)")
    wait_until(lambda: total(scrape(address(one)), PROCESSED) == 2, what="two counted attempts")
    series = scrape(address(one))
    assert total(series, PROCESSED, kind="shop.expected_failure", outcome="failed") == 1
    assert total(series, PROCESSED, kind="shop.add", outcome="succeeded") == 1
    assert inspector.queue_stats("celery").archived == 0


def test_an_ignored_result_is_not_recorded(project, inspector):
    more = "@app.task(ignore_result=True)\ndef log_in():\n    return 'token'"
    one = project(history={"keep": "1d"}, workers=1, more=more).start()
    one.script("log_in.delay(), app.send_task(log_in.name), add.apply_async((1, 2), ignore_result=True)")
    assert [ending[1:] for ending in endings(inspector, 3)] == [("succeeded", 1, "")] * 3


LOG_IN = """
@app.task(bind=True, name="shop.log_in", max_retries=1)
def log_in(self, user, password, text="", **options):
    if (password, options) != ("hunter2", {"token": "hunter2"}):
        raise ValueError("masked")
    if not self.request.retries:
        raise self.retry(countdown=0)
    return {"token": password}
"""


def test_secrets_are_masked_by_keyword_and_by_position_but_reach_the_task(project, inspector, redis, ns):
    one = project(more=LOG_IN, history={"keep": "1d"}, workers=1).start()
    later = one.script("""
        log_in.delay("ada", "hunter2", token="hunter2")
        log_in.delay("ada", "hunter2", "long " * 300, token="hunter2")
        found = log_in.apply_async(("ada" + chr(92), "hunter2"), {"token": "hunter2"}, countdown=600).id
    """)
    assert endings(inspector, 2) == [("shop.log_in", "succeeded", 2, "{'token': '***masked***'}")] * 2
    assert "hunter2" not in str(redis.xrange(ns.queue("celery").ended))
    shown = one.run_command("task", "show", later, "--json", "-c", str(one.config_path)).stdout
    assert ("', '***masked***')" in shown, "hunter2" in shown) == (True, False)
