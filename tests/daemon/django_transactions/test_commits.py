"""Tasks that are enqueued inside Django's ``atomic``. Each program runs in a project with two databases."""

import textwrap

import pytest

from chronosd import Inspector
from tests.support.apps.django_outbox import python as python
from tests.support.apps.django_programs import ORDERED, on_both, on_postgresql, with_and_without_rows
from tests.support.apps.django_programs import postgresql as postgresql
from tests.support.apps.django_programs import run as run
from tests.support.apps.django_programs import vendor as vendor

NO_APP = 'INSTALLED_APPS.remove("chronosd.contrib.django")'
ROUTER = """
class Router:
    def allow_migrate(self, db, app_label, **hints):
        return app_label != "chronosd"

DATABASE_ROUTERS = [Router()]
"""

COMMIT_AND_ROLLBACK = """
ship.enqueue("before")
with atomic():
    names = ["first"]
    task = ship.enqueue(names)
    names[0] = "changed"
    with raises(KeyError, ""), atomic():
        ship.enqueue("savepoint")
        raise KeyError
    ship.using(transaction=False).enqueue("at once")
    with raises(InvalidTask, "open transaction commits.*transaction=False"):
        task.result()
    assert sent() == ["before", "at once"]
with raises(KeyError, ""), atomic():
    ship.enqueue("rolled back")
    raise KeyError
assert sent() == ["before", "at once", ["first"]]
assert task.status().state is State.PENDING
(warning,) = logged
assert "kind ship was not sent" in warning and "transaction=False" in warning
"""


@on_both
def test_a_task_takes_effect_at_the_commit_through_the_outbox(run):
    run(COMMIT_AND_ROLLBACK + "assert rows() == 0")


@pytest.mark.parametrize(
    ("settings", "outboxes"),
    [(NO_APP, ""), ("", ""), (ROUTER, "default")],
    ids=["without the app", "before the migration", "with a table that no daemon reads"],
)
def test_a_task_takes_effect_at_the_commit_without_an_outbox(run, settings, outboxes):
    run(COMMIT_AND_ROLLBACK + "assert rows() == 0" * bool(outboxes), settings, outboxes)


def test_consecutive_tasks_are_sent_together_and_keep_their_fate_and_order(run):
    run("""
        from chronosd.contrib.django import enqueue_on_commit

        sizes, send = [], type(client.core).send_committed
        type(client.core).send_committed = lambda core, tasks: [sizes.append(len(tasks)), send(core, tasks)]
        with atomic():
            ship.enqueue("a"), enqueue_on_commit(client, ship.bind("b")), ship.enqueue("c")
            with raises(KeyError, ""), atomic():
                ship.enqueue("rolled back")
                raise KeyError
            transaction.on_commit(lambda: ship.enqueue("callback"))
            ship.enqueue("d"), ship.enqueue("e")
        with atomic():
            ship.enqueue("f")
        assert (sizes, sent()) == ([3, 2, 1], ["a", "b", "c", "callback", "d", "e", "f"])
    """)


@on_both
def test_a_request_with_two_databases_sends_its_task_after_both_commits(run):
    run(
        """
        from django.http import HttpResponse
        from django.test import Client as Browser
        from django.urls import path

        def view(request, name):
            ship.enqueue(name)
            assert name not in sent()
            if name in connections:
                transaction.set_rollback(True, name)
            return HttpResponse(1 / (name != "error"))

        urlpatterns = [path("<name>", view)]
        browser = Browser(raise_request_exception=False)
        names = ("ok", "error", "default", "archive")
        assert [browser.get(f"/{name}").status_code for name in names] == [200, 500, 200, 200]
        assert sent() == ["ok"]
        """,
        """
        ROOT_URLCONF, ALLOWED_HOSTS = "__main__", ["*"]
        for options in DATABASES.values():
            options["ATOMIC_REQUESTS"] = True
        """,
    )


def test_a_transaction_is_seen_on_a_connection_that_opens_later_and_only_in_its_thread(run):
    run("""
        from concurrent.futures import ThreadPoolExecutor

        def in_new_thread():
            ship.enqueue("other thread")
            with atomic("archive"):
                ship.enqueue("rolled back")
                transaction.set_rollback(True, "archive")
            connections.close_all()

        with atomic(), ThreadPoolExecutor() as threads:
            threads.submit(in_new_thread).result()
            assert sent() == ["other thread"]
    """)


CREDITS = """
sql("DROP TABLE IF EXISTS charges"); sql("CREATE TABLE charges (n int)")

def buy(*names, **options):
    with atomic():
        for name in names:
            sql("INSERT INTO charges VALUES (1)")
            ship.using(**options).enqueue(name)

for error, a, b, options in [
    (DuplicateTask, "a", "a", {"unique": "1h"}),
    (DuplicateTask, {"x": 1, "y": 2}, {"y": 2, "x": 1.0}, {"unique": "1h"}),
    (TaskIdConflict, "c", "d", {"task_id": "one"}),
]:
    with raises(error, ""):
        buy(a, b, **options)
    buy(a, **options)  # the rollback has freed the lock or id
    with raises(error, ""):
        buy(b, **options)
assert len(sent()) == len(sql("SELECT n FROM charges")) == 3
"""


@on_both
def test_a_duplicate_raises_at_the_call_so_that_its_charge_is_rolled_back(run):
    run(CREDITS)


def test_a_duplicate_raises_at_the_call_without_an_outbox(run):
    run(CREDITS, outboxes="")


def test_a_lock_that_has_outlived_its_task_rejects_nothing(run):
    run("""
        from chronosd.broker.commands import redis_command

        unique = ship.using(unique="1h")
        task = unique.enqueue("a")
        key = client.core.namespace.queue("default").task_prefix + task.id
        client.core.dispatcher.runner.run(redis_command("HSET", key, "state", int(State.COMPLETED)))
        with atomic():
            unique.enqueue("a")
        assert not logged
    """)


@pytest.mark.parametrize("outboxes", ["default", ""])
def test_a_race_at_the_commit_is_logged(run, outboxes):
    program = """
        with atomic():
            ship.using(unique="1h").enqueue("a")
            ship.using(unique="1h", transaction=False).enqueue("a")
        assert sent() == ["a"]
        assert "was not enqueued" in logged[0]
    """
    run(program, outboxes=outboxes)


def test_during_an_outage_only_a_task_that_the_relay_can_send_is_accepted(run):
    run("""
        connect(Client(DOWN))
        with atomic():
            ship.using(unique="1h").enqueue("relayed")
        with raises(BrokerUnavailable, "was not enqueued"), atomic():
            ship.using(key="account").enqueue("would be overtaken")
        with atomic("archive"), raises(BrokerUnavailable, "was not enqueued"):
            ship.enqueue("would be lost")
        assert rows() == 1
    """)


@on_both
def test_a_broken_transaction_sends_at_once(run):
    run("""
        with atomic():
            transaction.set_rollback(True)
            ship.enqueue("marked")
        with atomic():
            with raises(DatabaseError, ""):
                sql("SELECT * FROM missing")
            ship.enqueue("failed")  # only PostgreSQL has aborted the transaction
        assert sent() == ["marked", "failed"]
    """)


@pytest.mark.parametrize("vendor", [on_postgresql])
def test_a_transaction_whose_connection_is_lost_sends_at_once(run):
    run("""
        with raises(DatabaseError, ""), atomic():
            with raises(DatabaseError, ""):
                sql("SELECT pg_terminate_backend(pg_backend_pid())")
            ship.enqueue("notice")
        assert sent() == ["notice"]
    """)


def test_a_callback_that_fails_at_the_commit_loses_no_task(run):
    program = """
        with raises(ZeroDivisionError, ""), atomic():
            ship.enqueue("first")
            transaction.on_commit(lambda: 1 / 0)
            ship.enqueue("second")
            with raises(KeyError, ""), atomic():
                transaction.on_commit(lambda: 1 / 0)
                ship.enqueue("rolled back")
                raise KeyError
            ship.enqueue("third")
            transaction.on_commit(lambda: 1 / 0)
            ship.enqueue("fourth")
        assert sent() == ["first", "second", "third", "fourth"]
    """
    run(program, outboxes="")


@with_and_without_rows
def test_a_transaction_sees_its_own_task_as_pending(run, outboxes):
    program = """
        from concurrent.futures import ThreadPoolExecutor
        from chronosd.contrib.django.transactions import uncommitted_tasks

        aclient = AsyncClient.sharing(client)
        with atomic(), ThreadPoolExecutor() as threads:
            task, later = ship.enqueue("a"), ship.using(delay="1h").enqueue("b")
            seen = [task.status(), async_to_sync(task.astatus)(), threads.submit(task.status).result()]
            assert [(status.state, status.done) for status in seen] == [(State.PENDING, False)] * 3
            assert (later.status().state, client.progress(task)) == (State.SCHEDULED, Progress())
            assert client.status(task.id, kind="other").state is None
            for call in (
                task.result,
                async_to_sync(task.aresult),
                lambda: client.signal(task.id, "go"),
                lambda: async_to_sync(aclient.signal)(task.id, "go"),
                lambda: next(client.watch(task)),
            ):
                with raises(InvalidTask, "open transaction commits"):
                    call()
            uncommitted_tasks._MAX_POLLING_S = 0
            with raises(InvalidTask, "open transaction commits"):
                while not task.status().done: ...
        with raises(KeyError, ""), atomic():
            task = ship.enqueue("rolled back")
            raise KeyError
        assert task.status().state is None
        assert client.status(chr(0xDC80)).state is None
    """
    run(program, outboxes=outboxes)


@on_both
@with_and_without_rows
def test_a_transaction_cancels_its_own_task_and_a_rollback_restores_it(run, outboxes):
    program = """
        def save(name):
            try:
                client.cancel("reminder")
            except TaskNotFound:
                pass
            ship.using(task_id="reminder", unique="1h").enqueue(name)

        with atomic():
            save("a"), save("a"), save("b")
            with raises(KeyError, ""), atomic():
                save("rolled back")
                raise KeyError
            with raises(TaskIdConflict, ""):
                ship.using(task_id="reminder").enqueue("c")
        assert sent() == ["b"]
        with raises(KeyError, ""), atomic():
            client.cancel("reminder")  # a stored task is cancelled at once
            assert sent() == []
            raise KeyError
        assert sent() == []
    """
    run(program + "    assert rows() == 0" * bool(outboxes), outboxes=outboxes)


def test_replacing_a_reminder_costs_no_more_in_a_long_transaction(run):
    run("""
        import cProfile, pstats

        def replace(number):
            client.cancel(ship.using(task_id=f"reminder-{number}").enqueue("old"))
            ship.using(task_id=f"reminder-{number}").enqueue("new")

        def calls_of(numbers):
            with cProfile.Profile() as profile:
                list(map(replace, numbers))
            return pstats.Stats(profile).total_calls

        with atomic():
            replace(0)
            early = calls_of(range(1, 6))
            list(map(replace, range(6, 200)))
            assert calls_of(range(200, 205)) < 1.5 * early
    """)


@pytest.mark.parametrize("options", ["", ", debounce_key='doc'"])
def test_the_status_of_a_merged_call_is_that_of_its_task(run, options):
    run(f"""
        debounced = ship.using(debounce="1h"{options})
        first = debounced.enqueue("a")
        with atomic():
            merged = debounced.enqueue("a")
        assert merged.id != first.id
        assert merged.status().state is client.status(merged.id).state is State.SCHEDULED
        client.cancel(first)
        assert merged.status().done
    """)


def test_a_row_that_waits_for_its_commit_or_the_relay_is_pending(run):
    run("""
        from chronosd.contrib.django import enqueue_on_commit

        with atomic():
            explicit = enqueue_on_commit(client, ship.bind("explicit"))
            assert client.status(explicit).state is State.PENDING
        client.cancel(explicit)
        assert (rows(), client.status(explicit).done) == (1, True)
        with connect(Client(DOWN, namespace=sys.argv[2])), atomic():
            task = ship.enqueue("relayed")
        assert (sent(), client.status(task.id).state) == ([], State.PENDING)
    """)


def test_a_sent_row_is_deleted_and_its_receipt_is_shortened(run):
    run("""
        from chronosd.broker.commands import redis_command

        with atomic():
            task = ship.enqueue("a")
        receipt = client.core.namespace.queue("default").receipt(task.id)
        assert rows() == 0
        assert 0 < client.core.dispatcher.runner.run(redis_command("TTL", receipt)) <= 600
    """)


def test_a_request_does_not_wait_for_another_writer_to_delete_its_row(run):
    program = """
        import sqlite3

        other = sqlite3.connect(connection.settings_dict["NAME"], isolation_level=None)
        with atomic():
            transaction.on_commit(lambda: other.execute("BEGIN IMMEDIATE"))
            ship.enqueue("a")
        assert (sent(), rows(), sql("PRAGMA busy_timeout")) == (["a"], 1, [(86_400_000,)])
    """
    run(program, 'DATABASES["default"]["OPTIONS"] = {"timeout": 86_400}')


def test_a_full_server_rolls_back_the_transaction_of_a_task_without_a_row(run, fresh_server):
    program = f"""
        from chronosd.broker.commands import redis_command

        connect(full := Client({fresh_server.url!r}))
        full.core.dispatcher.runner.run(redis_command("CONFIG", "SET", "maxmemory", 1))
        sql("CREATE TABLE orders (n int)")
        with raises(BrokerError, "OOM|memory"), atomic():
            sql("INSERT INTO orders VALUES (1)")
            ship.enqueue("a")
        assert sql("SELECT n FROM orders") == []
    """
    run(program, outboxes="")


@on_both
@with_and_without_rows
def test_a_rollback_that_django_does_not_track_discards_the_task(run, outboxes):
    program = """
        with atomic():
            ship.enqueue("before")
            savepoint = transaction.savepoint_create()
            task = ship.enqueue("undone")
            transaction.savepoint_rollback(savepoint)
            assert task.status().state is None
            ship.enqueue("after")
        with atomic():
            ship.enqueue("aborted")
            with raises(DatabaseError, ""):
                sql("SELECT * FROM missing")
        assert sent() == ["before", "after", *["aborted"] * (connection.vendor == "sqlite")]
    """
    run(program, outboxes=outboxes)


@on_both
@with_and_without_rows
def test_clean_savepoints_does_not_change_which_tasks_a_rollback_discards(run, outboxes):
    program = """
        with atomic():
            with atomic():
                ship.enqueue("before")
            with raises(KeyError, ""), atomic():
                transaction.clean_savepoints()
                ship.enqueue("rolled back")
                raise KeyError
            with raises(KeyError, ""), atomic():  # has the name of the first savepoint
                raise KeyError
        assert sent() == ["before"]
    """
    run(program, outboxes=outboxes)


@on_both
@pytest.mark.parametrize("options", ["", ", transaction='default'"])
def test_an_ordered_key_follows_the_commits_although_an_earlier_task_is_not_sent_yet(run, options):
    program = f"""
        def post(name, key="account", *, is_sent=True):
            with atomic():
                ship.using(key=key{options}).enqueue(name)
                if not is_sent:  # as if the process were slow, or died, after its commit
                    connection.run_on_commit.clear()

        post("a"), post("b", is_sent=False), post("other", "Account", is_sent=False), post("c", is_sent=False)
        post("d"), post("e")
        assert sent() == [*"abcde"]
    """
    run(ORDERED + textwrap.dedent(program))


@on_both
@pytest.mark.parametrize(("others", "most_queries"), [(0, 3), (100, 100)])
def test_a_transaction_with_many_ordered_keys_searches_only_for_those_with_earlier_rows(
    run, others, most_queries
):
    program = f"""
        from django.test.utils import CaptureQueriesContext

        with atomic():
            ship.using(key="7").enqueue("earlier")
            for number in range({others}):
                ship.using(key="other").enqueue(number)
            connection.run_on_commit.clear()
        with CaptureQueriesContext(connection) as queries, atomic():
            for number in range(40):
                ship.using(key=str(number)).enqueue(number)
        assert sent() == ["earlier", *range(40)]
        assert sum("LIKE" in query["sql"] for query in queries) <= {most_queries}
    """
    run(ORDERED + textwrap.dedent(program))


@pytest.mark.parametrize("vendor", [on_postgresql])
def test_many_ordered_keys_follow_a_commit_during_their_transaction_and_pass_an_invalid_row(run):
    program = """
        from threading import Thread

        def commit_without_sending():
            with atomic():
                ship.using(key="15").enqueue("earlier")
                connection.run_on_commit.clear()
            connections.close_all()

        columns, invalid = "created_at, task_id, kind, args, options", '{"key":3}'
        sql(f"INSERT INTO chronosd_outbox ({columns}) VALUES (1, 'invalid', 'ship', '[]', '{invalid}')")
        with atomic():
            for number in range(20):
                if number == 5:
                    (other := Thread(target=commit_without_sending)).start()
                    other.join()
                ship.using(key=str(number)).enqueue(number)
        assert sent() == ["earlier", *range(20)]
    """
    run(ORDERED + textwrap.dedent(program))


@pytest.mark.parametrize("vendor", [on_postgresql])
@pytest.mark.parametrize("has_daemon", [True, False])
def test_concurrent_requests_that_lock_one_row_enqueue_in_the_order_of_their_commits(run, has_daemon):
    program = """
        from concurrent.futures import ThreadPoolExecutor

        sql("DROP TABLE IF EXISTS account"); sql("CREATE TABLE account AS SELECT 0 AS n")

        def request(_):
            for _ in range(5):
                with atomic():
                    ((number,),) = sql("UPDATE account SET n = n + 1 RETURNING n")
                    transaction.on_commit(lambda: sql(f"SELECT pg_sleep({number % 3 / 100})"))
                    ship.using(key="account").enqueue(number)
            connections.close_all()

        with ThreadPoolExecutor(8) as threads:
            list(threads.map(request, range(8)))
        assert (sent(), rows()) == ([*range(1, 41)], 0)
    """
    run(ORDERED * has_daemon + textwrap.dedent(program))


def test_an_ordered_key_is_refused_where_no_row_could_keep_its_order(run):
    program = """
        with atomic(), atomic("archive"):
            with raises(InvalidTask, 'is ordered.*transaction="ALIAS"'):
                ship.using(key="account").enqueue("a")
            ship.using(key="account", transaction="default").enqueue("b")
        assert sent() == ["b"]
    """
    run(ORDERED + textwrap.dedent(program))


def test_an_outage_between_the_call_and_the_commit_loses_neither_task_nor_callback(run, fresh_server):
    run(f"""
        from chronosd.broker.commands import redis_command

        connect(failing := Client({fresh_server.url!r}, timeout=1))
        called = []
        with atomic(), atomic("archive"):
            ship.enqueue("a")
            transaction.on_commit(lambda: called.append(True))
            failing.core.dispatcher.runner.run(redis_command("CONFIG", "SET", "maxmemory", 1))
        assert (rows(), called) == (1, [True])
    """)


@pytest.mark.parametrize("call", ["ship.status(task.id).state", "client.cancel(task.id)"])
def test_a_transaction_that_visits_all_its_tasks_does_not_search_all_callbacks_for_each(run, call):
    run(f"""
        class Counted(list):
            reads = 0

            def __getitem__(self, index):
                self.reads += 1
                return super().__getitem__(index)

        with atomic():
            tasks = [ship.enqueue(number) for number in range(200)]
            connection.run_on_commit = callbacks = Counted(connection.run_on_commit)
            assert all({call} for task in tasks)
            assert callbacks.reads < 20 * len(tasks)
    """)


def test_nested_blocks_share_one_round_trip(run):
    run("""
        sizes, send = [], type(client.core).send_committed
        type(client.core).send_committed = lambda core, tasks: [sizes.append(len(tasks)), send(core, tasks)]
        with atomic():
            for number in range(40):
                with atomic():
                    ship.enqueue(number)
                    transaction.set_rollback(number % 2 == 0)
        assert (sizes, sent()) == ([20], [*range(1, 40, 2)])
    """)


def test_a_project_may_leave_its_default_database_empty(python, tmp_path):
    with (tmp_path / "settings.py").open("a") as file:
        print('DATABASES = {"default": {}}', file=file)
    assert "no issues" in python("-m", "django", "check")


@pytest.mark.parametrize("vendor", [on_postgresql])
def test_the_error_of_a_read_only_transaction_has_advice_that_works(run):
    run("""
        with raises(DatabaseError, "read-only") as caught, atomic():
            sql("SET TRANSACTION READ ONLY")
            ship.using(transaction=False).enqueue("at once")
            ship.enqueue("joined")
        assert "transaction=False" in caught.exception.__notes__[0]
        assert sent() == ["at once"]
    """)


def test_a_test_case_and_a_manual_transaction_send_at_once_because_their_callbacks_may_never_run(run):
    run("""
        import django.test

        atomics = django.test.TestCase._enter_atomics()
        ship.enqueue("test")
        with atomic():
            ship.enqueue("view")
        django.test.TestCase._rollback_atomics(atomics)
        transaction.set_autocommit(False)
        with atomic():
            ship.enqueue("manual")
        assert sent() == ["test", "view", "manual"]
    """)


def test_the_tasks_of_django_join_unless_their_backend_says_otherwise(run, tmp_path, redis_url, namespace):
    (tmp_path / "chronos.yaml").write_text(
        f"redis: {redis_url}\nnamespace: {namespace}\nqueues: [default]\ndjango: settings"
    )
    program = """
        import django.test
        from django.tasks import task

        @task
        def notify(): ...

        def pending():
            return inspector.queue_stats("default").pending

        with atomic():
            result = notify.enqueue()
            result.refresh()
            assert (result.status, pending()) == ("READY", 0)
            notify.using(backend="at once").enqueue()
            assert pending() == 1
        with raises(KeyError, ""), atomic():
            notify.enqueue()
            raise KeyError
        assert (pending(), rows()) == (2, 0)
        with atomic():
            unsent = notify.enqueue()
            connection.run_on_commit.clear()  # its row waits for the relay
        assert notify.get_result(unsent.id).status == "READY"
        django.test.TestCase._enter_atomics()
        with atomic():
            notify.enqueue()
            assert pending() == 3
    """
    settings = """
        TASKS = {"default": {"BACKEND": "chronosd.contrib.django.TaskBackend"}}
        TASKS["at once"] = TASKS["default"] | {"OPTIONS": {"on_commit": False}}
    """
    run(program, settings)


def test_rows_that_no_daemon_relays_are_reported_once(run):
    run("""
        sql("INSERT INTO chronosd_outbox VALUES (1, 0, '', '', '', '', NULL)")  # written in 1970
        for name in "ab":
            with atomic():
                ship.enqueue(name)
        (warning,) = logged
        assert warning.startswith("no daemon has relayed the table chronosd_outbox")
    """)


def test_an_alias_sends_tasks_at_the_commit_with_the_headers_of_their_calls(run, client):
    program = """
        for alias in ("default", "archive"):
            bound = ship.using(transaction=alias, queue=alias)
            with atomic(alias), headers.use({"tenant": alias}):
                bound.enqueue("sync")
                with atomic(alias):
                    bound.enqueue("rolled back")
                    transaction.set_rollback(True, alias)
                async_to_sync(bound.aenqueue)("async")
                assert inspector.queue_stats(alias).pending == 0
    """
    run(program, outboxes="default archive")
    inspector = Inspector.sharing(client)
    for alias in ("default", "archive"):
        tasks = [inspector.show_task(alias, one.id) for one in inspector.list_tasks(alias, "pending").tasks]
        assert [one.args["name"] for one in tasks] == ["sync", "async"]
        assert [one.headers for one in tasks] == [{"tenant": alias}] * 2


def test_an_explicit_call_rejects_a_database_without_the_table_until_it_is_migrated(run):
    run("""
        from django.core.management import call_command
        from chronosd.contrib.django import enqueue_on_commit

        advice = "'archive' has no table.*migrate --database archive"
        with atomic(), atomic("archive"):
            with raises(InvalidTask, advice):
                ship.using(transaction="archive").enqueue("a")
            with raises(InvalidTask, advice):
                enqueue_on_commit(client, "ship", {"name": "a"})
        call_command("migrate", "chronosd", database="archive", verbosity=0)
        with atomic("archive"):
            ship.using(transaction="archive").enqueue("b")
        assert (sent(), rows("archive")) == (["b"], 1)
    """)


def test_an_explicit_call_rejects_a_table_that_a_router_hides_from_the_relay(run):
    program = """
        with raises(InvalidTask, "router excludes it"), atomic():
            ship.using(transaction="default").enqueue("a")
    """
    run(program, ROUTER)


def test_the_advice_creates_a_table_that_a_router_has_excluded_from_a_migration(run):
    program = """
        from django.core.management import call_command
        from django.db import router

        call_command("migrate", "chronosd", verbosity=0)
        router.routers.clear()
        with raises(InvalidTask, "migrate chronosd zero --fake --database default"), atomic():
            ship.using(transaction="default").enqueue("a")
        call_command("migrate", "chronosd", "zero", fake=True, verbosity=0)
        call_command("migrate", "chronosd", verbosity=0)
        with atomic():
            ship.using(transaction="default").enqueue("b")
        assert (sent(), rows()) == (["b"], 1)
    """
    run(program, ROUTER, outboxes="")


def test_enqueue_on_commit_copies_its_arguments_at_the_call(run):
    program = """
        from chronosd.contrib.django import enqueue_on_commit

        args = {}
        with atomic(), atomic("archive"):
            for args["name"] in (1, 2, 3):
                enqueue_on_commit(client, "mail", args)
        assert (sent(), rows(), rows("archive")) == ([1, 2, 3], 3, 0)
    """
    run(program, outboxes="default archive")
