"""Inside ``atomic``, whatever the default client enqueues takes effect at the commit."""

import textwrap

import pytest

from tests.support.apps.django_outbox import python as python
from tests.support.apps.django_programs import (
    ORDERED,
    on_all,
    on_both,
    on_mysql,
    with_and_without_rows,
)
from tests.support.apps.django_programs import mysql as mysql
from tests.support.apps.django_programs import postgresql as postgresql
from tests.support.apps.django_programs import run as run
from tests.support.apps.django_programs import vendor as vendor

TOOLS = """
from contextlib import closing, contextmanager
from django.test.utils import CaptureQueriesContext
from chronosd.broker.commands import redis_command
from chronosd.inspector import Cancellation
from chronosd.client.outbox.relay import Relay
from chronosd.contrib.django.transactions.outbox_databases import databases

def redis(*words, through=client):
    return through.core.dispatcher.runner.run(redis_command(*words))

@contextmanager
def crashing():
    "A transaction whose process dies at its commit."
    with atomic():
        yield
        connection.run_on_commit.clear()

def relay():
    with closing(Relay(client, databases()["default"], after_s=-60)) as one:
        return one.run_once()

def chain(*names, **options):
    made = Chain()
    for name in names:
        made.then(ship.using(**options).bind(name))
    return made

def group(*names, key=lambda name: False):
    made = Group()
    for name in names:
        made.add(ship.using(key=key(name)).bind(name))
    return made
"""


@pytest.fixture
def program(run):
    return lambda text, before="", **options: run(before + TOOLS + textwrap.dedent(text), **options)


@on_both
@with_and_without_rows
def test_each_way_to_enqueue_waits_for_the_commit_and_is_undone_by_a_rollback(program, outboxes):
    text = """
        aclient, other = default_async_client(), Client(sys.argv[1], namespace=sys.argv[2], timeout=60)

        def enqueue_all():
            client.enqueue("ship", {"name": "name"})
            client.enqueue_many([ship.bind("many"), ("ship", {"name": "more"})])
            client.enqueue_chain(chain("chain", "later"))
            client.enqueue_group(group("member").on_complete(ship.bind("callback")))
            client.enqueue_chain(Chain().then_group(group("staged")).then(ship.bind("later")))
            assert client.enqueue_group(Group()).members == () and client.enqueue_many([]) == []
            async_to_sync(ship.aenqueue)("async")
            async_to_sync(aclient.enqueue_many)([ship.bind("async many")])
            async_to_sync(aclient.enqueue_chain)(chain("async chain"))
            async_to_sync(aclient.enqueue_group)(group("async member"))

        with raises(KeyError, ""), atomic():
            enqueue_all()
            raise KeyError
        with atomic():
            enqueue_all()
            other.enqueue(ship.bind("other"))
            async_to_sync(AsyncClient.sharing(other).enqueue)(ship.bind("other async"))
            async_to_sync(ship.using(transaction=False).aenqueue)("at once")
            assert sent() == ["other", "other async", "at once"]
        assert sent()[3:] == [
            "name", "many", "more", "chain", "member", "staged",
            "async", "async many", "async chain", "async member",
        ]
    """
    program(text, outboxes=outboxes)


def test_a_coroutine_that_cannot_reach_the_transaction_enqueues_at_once(program):
    program("""
        import asyncio, contextvars
        from asgiref.sync import sync_to_async

        async def leak():
            return contextvars.copy_context()

        with atomic():
            outlived = async_to_sync(leak)()
            in_thread = lambda: outlived.run(asyncio.run, ship.aenqueue("outlived"))
            asyncio.run(asyncio.to_thread(in_thread))
            async_to_sync(sync_to_async(lambda: asyncio.run(ship.aenqueue("same thread"))))()
            assert sent() == ["outlived", "same thread"]
    """)


@on_all
def test_enqueue_many_writes_its_rows_with_one_insert_and_deletes_them(program):
    program("""
        if connection.vendor == "mysql":
            sql("SET auto_increment_increment = 3")
        with CaptureQueriesContext(connection) as queries, atomic():
            tasks = client.enqueue_many(ship.bind(number) for number in range(600))
            assert client.cancel(tasks[1]) is Cancellation.REMOVED
            assert rows() == 599
        assert sum(query["sql"].startswith("INSERT") for query in queries) == 1
        assert (inspector.queue_stats("default").pending, rows(), sent()[:3]) == (599, 0, [0, 2, 3])
    """)


@on_both
@with_and_without_rows
def test_enqueue_many_reports_rejected_tasks_at_the_call_and_enqueues_the_others(program, outboxes):
    text = """
        unique, named = ship.using(unique="1h"), ship.using(task_id="one")
        unique.enqueue("stored")
        with atomic():
            with raises(DuplicateTask, r"duplicate tasks: 2.*tasks enqueued: 2"):
                client.enqueue_many(unique.bind(name) for name in ("a", "stored", "a", "b"))
            with raises(TaskIdConflict, r"'one' .tasks enqueued: 1"):
                client.enqueue_many([named.bind("c"), named.bind("d")])
            with raises(InvalidTask, r"tasks.1.: max_retry"):
                client.enqueue_many([ship.bind("e"), ("ship", {"name": "f"}, {"max_retry": "many"})])
        assert sent() == ["stored", "a", "b", "c"]
    """
    program(text, outboxes=outboxes)


@on_both
def test_the_relay_stores_a_workflow_as_its_own_process_would_have(program):
    program("""
        import re

        mail = ship.using(queue="mail", priority=3, retention="1h", timeout="5s")
        nested = group("d").add_chain(chain("e", "f", delay="1h"))
        workflows = [
            (client.enqueue_chain, chain("a", key="k").then_group(group("b", "c")).then(mail.bind("Zoë"))),
            (client.enqueue_group, nested.on_complete(mail.bind("g"), allow_failures=True)),
            (client.enqueue_group, Group().on_complete(ship.bind("empty"))),
        ]

        def stored(root):
            found = {}
            for key in redis("KEYS", f"{sys.argv[2]}:*{root}*"):
                if redis("TYPE", key) == b"hash":
                    fields = redis("HGETALL", key)
                    fields = fields if isinstance(fields, dict) else dict(zip(fields[::2], fields[1::2]))
                    found[key] = sorted((fields | {b"enqueued_at": 0}).items())
                elif redis("TYPE", key) == b"set":
                    found[key] = sorted(redis("SMEMBERS", key))
            assert found
            return re.sub(f'{root}|"at":[0-9]+', "", repr(sorted(found.items())))

        for enqueue, workflow in workflows:
            direct = enqueue(workflow, headers={"tenant": "Zoë"})
            with crashing():
                relayed = enqueue(workflow, headers={"tenant": "Zoë"})
            with headers.use({"of": "the relay"}):
                assert relay().sent == 1
            assert (found := stored(relayed.id)) == (expected := stored(direct.id)), (found, expected)
            assert repr(relayed).replace(relayed.id, "") == repr(direct).replace(direct.id, "")
    """)


@pytest.mark.parametrize("size", [2, 600])
def test_a_workflow_that_has_ended_is_not_enqueued_again_from_its_row(program, size):
    program(f"""
        from chronosd.contrib.django.transactions import send_with_outbox

        send_with_outbox.delete_rows = lambda *args: None  # as if the process died after its send
        with atomic():
            started = [client.enqueue_chain(chain("a")), client.enqueue_group(group(*range({size})))]
        assert (inspector.queue_stats("default").pending, rows()) == ({size} + 1, 2)
        for key in redis("KEYS", f"{{sys.argv[2]}}:*"):
            if b":sent:" not in key:
                redis("DEL", key)
        passed = relay()
        assert (passed.deleted, passed.sent, redis("KEYS", sys.argv[2] + ":*:t:*")) == (2, 0, [])
    """)


@with_and_without_rows
def test_a_transaction_sees_and_cancels_its_own_workflow(program, outboxes):
    text = """
        with atomic():
            kept, cancelled = client.enqueue_chain(chain("a", "b")), client.enqueue_group(group("c", "d"))
            for any_id in (kept, kept.first, kept.last_id):
                assert client.status(any_id).state is State.PENDING
                for call in (client.result, client.workflow):
                    with raises(InvalidTask, "open transaction commits"):
                        call(any_id)
            with raises(InvalidTask, "open transaction commits"):
                client.cancel(cancelled.members[0])
            assert client.cancel_workflow(cancelled) == 2
            task = async_to_sync(ship.aenqueue)("e")
            assert async_to_sync(default_async_client().cancel)(task) is Cancellation.REMOVED
        assert (sent(), client.workflow(kept).id) == (["a"], kept.id)
    """
    program(text + "    assert rows() == 0" * bool(outboxes), outboxes=outboxes)


@on_both
@pytest.mark.parametrize("options", ["", ", key='account'"])
def test_a_debounce_key_has_a_row_and_keeps_the_arguments_of_the_last_commit(program, options):
    text = f"""
        def save(name, doc="doc", **more):
            return ship.using(debounce="1h", debounce_key=doc{options}, **more).enqueue(name)

        with crashing():
            save("old"), save("other", "other doc")
        assert (sent("scheduled"), rows()) == ([], 2)
        with atomic():
            save("new")
        relay()
        assert sorted(sent("scheduled")) == ["new", "other"]
        save("outside")
        with atomic():
            save("explicit", "other doc", transaction="default")
        assert sorted(sent("scheduled")) == ["explicit", "outside"]
        for transaction_ in (None, "default"):
            with connect(Client(DOWN)), raises(BrokerUnavailable, "was not enqueued"), atomic():
                save("would be overtaken", transaction=transaction_)
    """
    program(text, ORDERED)


@on_both
def test_an_ended_task_does_not_answer_for_the_row_that_has_its_id(program):
    program(
        """
        aclient = default_async_client()
        calls = client.result, client.progress, async_to_sync(aclient.result), async_to_sync(aclient.progress)
        for task_id, state in (
            ("reminder", State.COMPLETED),
            ("failed", State.ARCHIVED),
        ):
            ship.using(task_id=task_id).enqueue("ended")
            redis("HSET", client.core.namespace.queue("default").task(task_id), "state", int(state))
            with crashing():
                ship.using(task_id=task_id).enqueue("again")
            for status in (client.status, async_to_sync(aclient.status)):
                assert status(task_id).state is State.PENDING
            for call in calls:
                with raises(BrokerUnavailable, "in the outbox"):
                    call(task_id)
            client.cancel(task_id)
            assert next(client.watch(task_id))[0] is state
        assert client.result("reminder") is None
        with raises(TaskFailed, ""):
            client.result("failed")
    """,
        "from chronosd import TaskFailed",
    )


@on_both
def test_the_search_of_the_outbox_closes_only_a_connection_that_it_has_opened(program):
    program("""
        connection.close()
        assert client.status("absent").state is None and connection.connection is None
        connection.ensure_connection()
        assert client.status("absent").state is None and connection.connection is not None
    """)


def test_a_sync_view_under_asgi_may_search_the_outbox_from_its_own_event_loop(program):
    program("""
        import asyncio
        from asgiref.sync import sync_to_async

        with crashing():
            kept, cancelled = ship.enqueue("kept").id, ship.enqueue("cancelled").id

        async def ask():
            aclient = default_async_client()
            return (await aclient.status(kept)).state, await aclient.cancel(cancelled)

        view = sync_to_async(lambda: asyncio.run(ask()))
        assert asyncio.run(view()) == (State.PENDING, Cancellation.REMOVED)
    """)


@on_both
def test_another_process_sees_and_withdraws_what_waits_for_the_relay(program):
    program("""
        from chronosd.contrib.django import enqueue_on_commit
        from chronosd.contrib.django.transactions import outbox_databases

        aclient = default_async_client()
        ended = ship.using(task_id="reminder").enqueue("ended")
        redis("HSET", client.core.namespace.queue("default").task(ended.id), "state", int(State.COMPLETED))
        with connect(down := Client(DOWN, namespace=sys.argv[2])), atomic():
            kept, first, second = (ship.enqueue(name).id for name in ("kept", "first", "second"))
            ship.using(task_id="reminder").enqueue("again")
            undeclared = enqueue_on_commit(down, "unknown", {"name": "undeclared"}).id
        with crashing():
            workflow = client.enqueue_group(group("a", "b"))
        outbox_databases._with_table.clear()  # this process has never enqueued
        assert async_to_sync(aclient.status)("reminder").state is State.PENDING
        for any_id in (kept, "reminder", undeclared, workflow, workflow.members[1]):
            status = client.status(any_id)
            assert (status.state, status.done) == (State.PENDING, False)
        for call in (client.result, client.progress, async_to_sync(aclient.result), client.workflow):
            with raises(BrokerUnavailable, "in the outbox"):
                call(kept)
        with raises(BrokerUnavailable, "in the outbox"):
            client.signal(kept, "go")
        with raises(TaskNotFound, ""):
            client.cancel(kept, "another")
        done = [*map(client.cancel, (first, "reminder", undeclared)), async_to_sync(aclient.cancel)(second)]
        assert (done, client.cancel_workflow(workflow.id)) == ([Cancellation.REMOVED] * 4, 2)
        assert client.status(first).done and client.status("reminder").state is State.COMPLETED
        with raises(TaskNotFound, ""):
            client.cancel(first)
        assert (relay().sent, rows(), sent()[-1]) == (1, 0, "kept")
    """)


def test_a_call_by_name_needs_its_declarations_because_they_may_have_a_key(program):
    program("""
        with connect(down := Client(DOWN)), atomic(), raises(BrokerUnavailable, "declarations"):
            down.enqueue("unknown")
        assert rows() == 0
    """)


@on_all
def test_a_key_follows_the_commits_past_withdrawn_rows_and_through_workflows(program):
    program("""
        key, other = 'Zoë 5%_!\\\\"x', "b" * 300
        with crashing():
            ship.using(key=other).enqueue("before the group")
            ship.using(key=key).enqueue("first")
            client.enqueue_chain(chain("chain", key=key))
            client.enqueue_group(group("member", "other", key={"member": key, "other": other}.get))
            withdrawn = ship.using(key=key).enqueue("withdrawn")
            ship.using(key=key.upper()).enqueue("unrelated")
        client.cancel(withdrawn)
        with atomic():
            client.enqueue_group(group("last", key=lambda name: key))
        assert sent() == ["before the group", "first", "chain", "member", "other", "last"]
    """)


@on_both
def test_only_a_producer_that_knows_a_queue_to_be_unordered_omits_the_search(program, tmp_path):
    program(f"""
        from pathlib import Path

        def searches(queue):
            with CaptureQueriesContext(connection) as queries, atomic():
                ship.using(key="account", queue=queue).enqueue("a")
            return any("LIKE" in query["sql"] for query in queries)

        def is_refused_without_row(queue):
            with atomic("archive"):
                try:
                    ship.using(key="account", queue=queue).enqueue("a")
                except InvalidTask:
                    return True
            return False

        stream = client.core.namespace.queue("served").stream
        redis("XGROUP", "CREATE", stream, "chronos", 0, "MKSTREAM")
        assert searches("new") and searches("served") and is_refused_without_row("new")
        redis("XREADGROUP", "GROUP", "chronos", "worker", "STREAMS", stream, ">")
        redis("XGROUP", "DELCONSUMER", stream, "chronos", "worker")
        assert not searches("served") and not is_refused_without_row("served")

        file = Path({str(tmp_path / "chronos.yaml")!r})
        queues = "queues: {{plain: 1, served: {{per_key: {{ordered: true}}}}}}\\ndjango: settings"
        file.write_text(f"redis: {{sys.argv[1]}}\\nnamespace: {{sys.argv[2]}}\\n{{queues}}")
        connect(Client.from_config(file, timeout=60))
        assert [*map(searches, ("plain", "served", "new"))] == [False, True, True]
    """)


@on_both
def test_one_key_in_an_ordered_and_a_plain_queue_costs_each_commit_the_same(program):
    text = """
        from chronosd.client.outbox import order

        def commit():
            with atomic():
                for queue in ("default", "plain"):
                    ship.using(key="account", queue=queue, transaction="default").enqueue("a")

        drafted, draft_of_row = [], order.draft_of_row
        order.draft_of_row = lambda row: drafted.append(row) or draft_of_row(row)
        for _ in range(20):
            commit()
        drafted.clear()
        with CaptureQueriesContext(connection) as queries:
            commit()
        assert (len(drafted), sum("LIKE" in query["sql"] for query in queries)) == (2, 2)
    """
    program(text, ORDERED)


@on_both
def test_the_search_for_a_key_uses_the_index_of_the_migration(program):
    text = """
        from django.core.management import call_command

        call_command("migrate", "chronosd", "zero", fake=True, verbosity=0)
        call_command("migrate", "chronosd", verbosity=0)
        with crashing():
            client.enqueue_many(ship.using(key=str(number)).bind(0) for number in range(500))
        with CaptureQueriesContext(connection) as queries, atomic():
            ship.using(key="new").enqueue("a")
        (search,) = (query["sql"] for query in queries if "LIKE" in query["sql"])
        explain = "EXPLAIN QUERY PLAN " if connection.vendor == "sqlite" else "EXPLAIN "
        assert str(sql(explain + search)).count("chronosd_outbox_key") == 2
    """
    program(text, outboxes="")


@on_both
@pytest.mark.parametrize(
    "call", ['ship.enqueue("a")', 'client.enqueue_many([ship.bind("a")])', 'client.enqueue_group(group("a"))']
)
def test_the_request_gets_the_error_for_a_task_without_a_row_after_its_callbacks(program, call, fresh_server):
    text = f"""
        connect(client := Client({fresh_server.url!r}, timeout=60))
        called = []

        def callback():
            with atomic():  # its commit must not raise the error
                transaction.on_commit(lambda: called.append("inner"))
            called.append("outer")

        with raises(BrokerError, "OOM|memory") as caught, atomic():
            {call}
            with raises(KeyError, ""), atomic():  # Django replaces its list of callbacks
                raise KeyError
            transaction.on_commit(callback)
            redis("CONFIG", "SET", "maxmemory", 1, through=client)
        assert called == ["inner", "outer"]
        assert "the transaction has committed" in caught.exception.__notes__[0]
    """
    program(text, outboxes="")


def test_a_recording_client_records_each_form_at_the_commit(program):
    program("""
        from chronosd.testing import RecordingClient

        connect(recorder := RecordingClient())
        with atomic():
            recorder.enqueue_many([ship.bind("many"), ("other", {"name": "named"}, {"delay": "1h"})])
            recorder.enqueue_chain(chain("chain", "later"))
            recorder.enqueue_group(group("member"))
            assert recorder.enqueued == []
        assert [task.args["name"] for task in recorder.enqueued] == ["many", "named", "chain", "member"]
    """)


@with_and_without_rows
def test_hooks_hear_of_each_task_of_a_workflow_once(program, outboxes):
    text = """
        from chronosd import hooks

        heard = []
        hooks.before_enqueue(lambda task: heard.append(task.args["name"]))
        hooks.not_enqueued(lambda task, reason: heard.append(reason))
        with atomic():
            client.enqueue_group(group("a", "b").on_complete(ship.bind("c")))
            client.enqueue_chain(chain("d", "e"))
        assert heard == [*"abcde"]
    """
    program(text, outboxes=outboxes)


@pytest.mark.parametrize("vendor", [on_mysql])
def test_a_commit_does_not_wait_for_the_rows_of_another_open_transaction(program):
    program("""
        from concurrent.futures import ThreadPoolExecutor

        def request():
            sql("SET innodb_lock_wait_timeout = 1")
            with atomic():
                client.enqueue_many(map(ship.bind, range(50)))
            return rows()

        with atomic(), ThreadPoolExecutor() as threads:
            ship.enqueue("slow")
            assert threads.submit(request).result() == 0
    """)


def test_bound_calls_with_transaction_false_are_sent_at_once(program):
    program("""
        from unittest.mock import patch

        now = ship.using(transaction=False)
        with raises(KeyError, ""), atomic():
            client.enqueue(now.bind("a"))
            client.enqueue_many(call for call in [now.bind("b"), (now.bind("c"),)])
            client.enqueue_chain(Chain().then(now.bind("d")))
            async_to_sync(default_async_client().enqueue_group)(Group().add(now.bind("e")))
            with raises(InvalidTask, "all tasks of a call, or for none"):
                client.enqueue_many([now.bind("f"), ship.bind("g")])
            with patch.object(Client, "enqueue") as mock:
                now.enqueue("mocked")
            raise KeyError
        assert (sent(), mock.call_count) == ([*"abcde"], 1)
    """)


def test_a_workers_client_joins_although_the_application_has_connected_its_own(program):
    program("""
        from chronosd.functions.default_client import use_worker_client

        use_worker_client(of_worker := Client(sys.argv[1], namespace=sys.argv[2], timeout=60))
        with atomic():
            of_worker.enqueue(ship.bind("a"))
            assert sent() == []
    """)


def test_a_coroutine_whose_transaction_has_just_ended_enqueues_at_once(program):
    program("""
        import asyncio, contextvars
        from chronosd.contrib.django.transactions import hooks

        async def leak():
            return contextvars.copy_context()

        outlived = async_to_sync(leak)()
        hooks.is_awaited_in_transaction = lambda: True  # as it was a moment ago
        asyncio.run(asyncio.to_thread(outlived.run, asyncio.run, ship.aenqueue("a")))
        assert sent() == ["a"]
    """)


def test_a_workflow_of_functions_needs_no_redis(program):
    program("""
        with connect(down := Client(DOWN, namespace=sys.argv[2])), atomic():
            down.enqueue_chain(chain("a")), down.enqueue_group(group("b"))
        assert (relay().sent, sent()) == (2, ["a", "b"])
    """)


def test_the_id_of_a_merged_call_leads_to_its_task(program):
    program("""
        debounced = ship.using(debounce="1h", debounce_key="doc")
        debounced.enqueue("a")
        with atomic():
            merged = debounced.enqueue("b")
        with raises(ResultTimeout, "scheduled"):
            async_to_sync(merged.aresult)(0)
        assert next(client.watch(merged))[0] is State.SCHEDULED
        assert (client.cancel(merged.id), sent("scheduled")) == (Cancellation.REMOVED, [])
    """)


def test_cancel_withdraws_every_waiting_row_of_an_id(program):
    program("""
        for name in "ab":
            with crashing():
                ship.using(task_id="reminder").enqueue(name)
        client.cancel("reminder")
        assert (relay().deleted, sent()) == (2, [])
    """)


def test_tasks_and_groups_keep_their_order_on_a_server_that_has_only_one_script(program, fresh_server):
    program(f"""
        connect(client := Client({fresh_server.url!r}, timeout=60))
        inspector = Inspector.sharing(client)
        client.enqueue_group(group("a"))
        with atomic():
            ship.enqueue("b"), client.enqueue_group(group("c")), ship.enqueue("d")
        assert sent() == [*"abcd"]
    """)
