"""Enqueueing from the console of a real daemon, and what a console without the key leaves out."""

import html
import json
import re
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest
from pydantic import BaseModel

from chronosd import Client, State
from chronosd.inspector.operations import declared_kinds
from tests.support.apps.celery_project import CeleryProject
from tests.support.apps.django_project import run_in_project, write_project
from tests.support.daemons import fork_server
from tests.support.interfaces.browser import expect, log_in
from tests.support.interfaces.views import form_with
from tests.support.servers.monitor import Monitor
from tests.support.waiting import LONG_S, wait_until

CONSOLE = {"listen": "127.0.0.1:0", "console": True}

HANDLERS = """
    from chronosd import handler

    @handler("<i>a/b</i>", queue="search", key=lambda customer, **_: customer)
    def reindex(customer: str, token: str = "hunter2") -> str:
        return customer.upper()
"""

ENCRYPTED = """
    from datetime import date
    from decimal import Decimal
    from typing import Annotated

    from chronosd import Kind, Task, handler
    from pydantic import BaseModel, BeforeValidator, PlainSerializer

    def decrypt(value):
        return value["cipher"][::-1] if isinstance(value, dict) else value

    class Account(BaseModel):
        iban: Annotated[str, PlainSerializer(lambda text: {"cipher": text[::-1]}), BeforeValidator(decrypt)]

    @handler("debit")
    def debit(account: Account, day: date) -> bool:
        return account.iban == "DE89"

    @handler("refund", key=lambda customer, **_: customer, max_retry=2, retention="1d")
    def refund(customer: str, amounts: list[Decimal], reason: str = "none") -> str:
        return " ".join(map(str, amounts))

    class Patch(BaseModel):
        name: str | None = None
        city: str | None = None
        email: str | None = None

    @handler("update", retention="1h")
    def update(patch: Patch) -> dict:
        return patch.model_dump(exclude_unset=True)

    @Kind("patch", Patch, retention="1h").handler
    def patch(task: Task[Patch]) -> dict:
        return task.args.model_dump(exclude_unset=True)
"""

SLOW = """
    import time

    from chronosd import handler

    time.sleep(10)

    @handler("double")
    def double(number: int) -> int:
        return 2 * number
"""

DJANGO_TASKS = """
from django.tasks import task

@task(max_retry=1, priority=7)
def purge(days=30):
    return days
"""


class Session(httpx.Client):
    """A user who is logged in to a daemon's console."""

    def __init__(self, daemon):
        link = daemon.ask("console", user="anna")["link"]
        headers = {"sec-fetch-site": "same-origin"}
        super().__init__(
            base_url=link.partition("login?")[0], headers=headers, timeout=LONG_S, trust_env=False
        )
        self._link = link

    def __enter__(self):
        super().__enter__().get(self._link)
        return self

    def press(self, kind):
        fields = dict(form_with(self.get("actions"), 'name="token"'))
        return self.post("do", data=fields | {"do": "enqueue", "kind": kind})

    def form(self, kind):
        """The hidden fields of a kind's form, once a worker has published the kind."""
        question = wait_until(lambda: (page := self.press(kind)).status_code == 200 and page)
        return dict(form_with(question, "<textarea"))

    def form_for_copy(self, task):
        button = dict(form_with(self.get(f"tasks/{task.queue}/{task.id}"), "Enqueue a copy"))
        return dict(form_with(self.post("do", data=button | {"do": "enqueue"}), "<textarea"))


@pytest.fixture
def bank(daemon, inspector):
    http = CONSOLE | {"enqueue": {"debit": {}, "refund": {}, "update": {}, "patch": {}}}
    config = {"handlers": ["handlers"], "queues": ["default", "tenants2"], "http": http}
    inspector.pause_key("tenants2", "other")  # idle workers notice a queue's first paused key late
    one = daemon(handlers=ENCRYPTED, config=config).start()
    wait_until(lambda: declared_kinds(inspector))
    return one


@pytest.fixture
def client(redis_url, namespace):
    """A client that stores arguments as they are, so that a test can pass encrypted ones."""
    with Client(redis_url, namespace=namespace, timeout=LONG_S, declarations=False) as client:
        yield client


@pytest.fixture
def session(bank):
    with Session(bank) as session:
        yield session


@pytest.mark.parametrize("day", ['"2027-02-30"', "1803772800"])
def test_a_wrong_date_is_refused_and_the_input_is_kept(session, inspector, day):
    form = session.form("debit") | {"value": f'{{"account": {{"iban": "DE89"}}, "day": {day}}}'}
    answer = session.post("do", data=form)
    assert re.search(r'role="alert">Not done: [^<]*day', answer.text)
    assert form["value"] in html.unescape(answer.text)
    assert not [action for action in inspector.actions() if action.action == "enqueue"]


def test_decimals_in_a_list_keep_their_digits_and_the_key_is_computed(session, client, inspector):
    form = session.form("refund") | {"value": '{"customer": "acme", "amounts": [12345678901234567.89, 1.10]}'}
    session.post("do", data=form | {"option-key": "other"})
    assert client.result(form["id"], timeout=LONG_S) == "12345678901234567.89 1.10"
    task = inspector.find_task(form["id"])
    assert task.args["amounts"] == ["12345678901234567.89", "1.10"]
    assert (task.key, task.message.max_retry, task.message.retention) == ("acme", 2, 86_400)


def test_an_encrypted_field_is_stored_encrypted_and_is_not_logged(bank, session, client, inspector):
    form = session.form("debit") | {"value": '{"account": {"iban": "DE89"}, "day": "2027-02-28"}'}
    session.post("do", data=form)
    assert client.result(form["id"], timeout=LONG_S) is True
    assert inspector.find_task(form["id"]).args["account"] == {"iban": {"cipher": "98ED"}}
    assert "DE89" not in bank.log_text()


def test_the_form_and_the_command_store_what_the_function_stores(bank, session, inspector, redis, ns):
    value = '{"amounts": [12345678901234567.89], "customer": "acme"}'
    form = session.form("refund") | {"value": value}
    session.post("do", data=form)
    by_command = bank.run_command("enqueue", "refund", value).stdout.split()[0]
    call = "refund.enqueue('acme', [Decimal('12345678901234567.89')])"
    code = f"from handlers import *; print({call}.id)"
    by_function = fork_server.run("-c", code, cwd=bank.directory, env=bank.environment, timeout_s=LONG_S)

    def stored(task_id):
        fields = redis.hgetall(ns.queue("default").task(task_id))
        message = json.loads(fields[b"msg"])
        return message["payload"], message["max_retry"], fields.get(b"key")

    assert stored(form["id"]) == stored(by_command) == stored(by_function.stdout.strip())


def test_a_copy_encrypts_a_corrected_field(session, client, inspector):
    args = {"account": {"iban": {"cipher": "00ED"}}, "day": "2027-02-28"}
    original = client.enqueue("debit", args, retention="1h")
    assert client.result(original, timeout=LONG_S) is False
    form = session.form_for_copy(original)
    session.post("do", data=form | {"value": json.dumps(args | {"account": {"iban": "DE89"}})})
    assert inspector.find_task(form["id"]).args["account"] == {"iban": {"cipher": "98ED"}}


class Patch(BaseModel):
    name: str | None = None
    city: str | None = None
    email: str | None = None


def test_a_copy_sets_only_the_fields_that_were_set_or_edited(session, client):
    for kind, shape in (("update", lambda patch: {"patch": patch}), ("patch", lambda patch: patch)):
        original = client.enqueue(kind, shape(Patch(name="Ada")), retention="1h")
        assert client.result(original, timeout=LONG_S) == {"name": "Ada"}
        form = session.form_for_copy(original)
        edited = shape({"name": "Ada", "city": "Ulm", "email": None})
        session.post("do", data=form | {"value": json.dumps(edited)})
        assert client.result(form["id"], timeout=LONG_S) == {"name": "Ada", "city": "Ulm"}


def test_a_copy_stays_in_the_queue_where_its_key_is_paused(session, client, inspector):
    args = {"account": {"iban": {"cipher": "98ED"}}, "day": "2027-02-28"}
    original = client.enqueue("debit", args, queue="tenants2", key="globex", retention="1h")
    client.result(original, timeout=LONG_S)
    inspector.pause_key("tenants2", "globex", "1h")
    form = session.form_for_copy(original)
    session.post("do", data=form | {"value": json.dumps(args)})
    client.result(client.enqueue("debit", args, queue="tenants2", retention="1h"), timeout=LONG_S)
    copy = inspector.find_task(form["id"])
    assert (copy.queue, copy.key, copy.state) == ("tenants2", "globex", State.PENDING)
    inspector.resume_key("tenants2", "globex")
    assert client.result(form["id"], timeout=LONG_S) is True


@pytest.mark.slow
@pytest.mark.browser
def test_a_copy_for_another_account_gets_the_key_of_that_account(bank, tab, client, inspector):
    original = client.enqueue("refund", {"customer": "acme", "amounts": []}, key="acme", retention="1h")
    client.result(original, timeout=LONG_S)
    page = tab()
    log_in(page, bank, f"tasks/default/{original.id}")
    page.get_by_role("button", name="Enqueue a copy").click()
    arguments = page.get_by_label("Arguments, as JSON")
    arguments.fill(arguments.input_value().replace("acme", "globex"))
    page.get_by_role("button", name="Enqueue").click()
    expect(page.get_by_role("status")).to_contain_text("The task is enqueued.")
    assert inspector.find_task(page.locator(".head .id").inner_text()).key == "globex"


@pytest.mark.slow
def test_an_application_that_takes_ten_seconds_to_import_gets_one_task_from_a_double_click(
    daemon, client, inspector
):
    http = CONSOLE | {"enqueue": {"double": {}}}
    one = daemon(handlers=SLOW, config={"handlers": ["handlers"], "workers": 1, "http": http})
    with Session(one.start(timeout_s=3 * LONG_S)) as session, ThreadPoolExecutor(2) as threads:
        form = session.form("double") | {"value": '{"number": "21"}'}
        clicks = [threads.submit(session.post, "do", data=form, timeout=3 * LONG_S) for _ in range(2)]
        assert session.get("kinds").status_code == 200
        assert {click.result().headers["location"] for click in clicks} == {f"./tasks/default/{form['id']}"}
    assert client.result(form["id"], timeout=LONG_S) == 42
    assert inspector.find_task(form["id"]).args == {"number": "21"}, "the worker converts it"
    assert [action.action for action in inspector.actions()] == ["enqueue"]


@pytest.mark.slow
@pytest.mark.browser
@pytest.mark.parametrize(("width", "script"), [(1280, True), (390, False)])
def test_an_operator_corrects_a_mistake_and_gets_the_result(daemon, tab, inspector, width, script):
    keys = {"queues": ["default", "search"], "http": CONSOLE | {"enqueue": {"<i>a/b</i>": {}}}}
    one = daemon(**keys)
    one.write_handlers(HANDLERS)
    one.write_config(keys | {"handlers": ["handlers"]})
    page = tab(width=width, script=script)
    log_in(page, one.start(), "kinds")
    wait_until(lambda: declared_kinds(inspector))
    page.get_by_role("button", name="<i>a/b</i>…").click()
    arguments = page.get_by_label("Arguments, as JSON")
    expect(arguments).to_have_value(re.compile(r'{\s*"customer": null\s*}'))
    arguments.fill('{"costumer": "planted"}')
    page.get_by_role("button", name="Enqueue").click()
    expect(page.get_by_role("alert")).to_contain_text("it has customer, token")
    arguments.fill(arguments.input_value().replace("costumer", "customer"))
    page.get_by_role("button", name="Enqueue").click()
    expect(page.locator("h1")).to_have_text("<i>a/b</i>")
    wait_until(lambda: inspector.queue_stats("search").completed)
    page.reload()
    expect(page.locator("main")).to_contain_text('"PLANTED"')
    assert not re.search("planted|costumer|hunter2", one.log_text())


@pytest.mark.slow
@pytest.mark.browser
@pytest.mark.parametrize(("width", "script"), [(1280, True), (390, False)])
def test_a_dead_letter_is_corrected_in_four_clicks_and_stays_encrypted(
    daemon, tab, client, inspector, width, script
):
    http = CONSOLE | {"enqueue": {"debit": {}}}
    one = daemon(handlers=ENCRYPTED, config={"handlers": ["handlers"], "http": http}).start()
    account = {"iban": {"cipher": "98ED"}}
    client.enqueue("debit", {"account": account, "day": "28.2.2026"})
    wait_until(lambda: inspector.queue_stats("default").archived and declared_kinds(inspector))
    page = tab(width=width, script=script)
    log_in(page, one, "dead")
    wait_until(lambda: page.reload() and page.locator(".letter").count())
    for selector in (".letter summary", ".letter td a", "text=Enqueue a copy"):
        page.locator(selector).click()
    arguments = page.get_by_label("Arguments, as JSON")
    arguments.fill(arguments.input_value().replace("28.2.2026", "2026-02-28"))
    page.get_by_role("button", name="Enqueue").click()
    expect(page.get_by_role("status")).to_contain_text("The original is deleted.")
    copy_id = page.locator(".head .id").inner_text()
    assert client.result(copy_id, timeout=LONG_S) is True
    assert inspector.find_task(copy_id).args == {"account": account, "day": "2026-02-28"}
    assert inspector.queue_stats("default").archived == 0


def test_a_task_of_celery_runs_once_and_its_arguments_are_not_logged(
    tmp_path, redis_url, namespace, inspector
):
    http = CONSOLE | {"enqueue": {"shop.record": {"queue": "feeds"}}}
    options = {"redis_url": redis_url, "namespace": namespace, "workers": 1, "history": {}}
    with CeleryProject(tmp_path, http=http, **options) as one, Session(one.start()) as session:
        form = session.form("shop.record")
        assert "Not done" in session.post("do", data=form | {"value": '{"planted": 1}'}).text
        form["value"] = '{"kwargs": {"label": "planted"}}'
        url = session.post("do", data=form).headers["location"]
        wait_until(lambda: inspector.find_task(form["id"]).state is State.COMPLETED)
        sent_id = re.search(r'find\?q=([\w-]+)">Show Celery', session.get(url.removeprefix("./")).text)[1]
        wait_until(lambda: inspector.ended_tasks(task_id=sent_id, outcome="succeeded").tasks)

        assert session.post("do", data=form | {"value": "{}"}).headers["location"] == url
        assert one.stop() == 0
        assert not any(queue.pending for queue in inspector.stats_of(["feeds", "celery"]))
        assert [entry.note for entry in one.ledger.entries("start")] == ["planted"]
        assert [(line["user"], line["repeated"]) for line in one.log_records("action")] == [
            ("anna", False),
            ("anna", True),
        ]
        assert "planted" not in one.log_text()


def test_a_task_of_celery_that_is_run_again_is_not_said_to_have_succeeded(
    tmp_path, redis_url, namespace, client, inspector
):
    options = {"redis_url": redis_url, "namespace": namespace, "workers": 1, "http": CONSOLE}
    with CeleryProject(tmp_path, **options) as one, Session(one.start()) as session:
        wait_until(lambda: declared_kinds(inspector))
        task = client.enqueue("shop.fail_unless", {"args": ["missing"]}, queue="celery", retention="1h")

        def run_again():
            client.result(task, timeout=LONG_S)
            fields = dict(form_with(session.get(f"tasks/celery/{task.id}"), "Run again"))
            fields |= {"do": "run", "sure": "yes"}
            text = session.post("do", data=fields, follow_redirects=True).text
            return "was queued to run" not in text and text  # the console waits only for a second

        assert f"Task {task.id} (shop.fail_unless) was sent to Celery." in wait_until(run_again)


def test_a_task_of_celery_that_a_program_enqueues_by_name_has_no_result(tmp_path, redis_url, namespace):
    options = {"redis_url": redis_url, "namespace": namespace, "workers": 1}
    with (
        CeleryProject(tmp_path, **options) as one,
        Client(redis_url, namespace=namespace, timeout=LONG_S) as client,
    ):
        one.start()
        task = client.enqueue("shop.record", {"kwargs": {"label": "a"}}, queue="feeds", retention="1h")
        assert client.result(task, timeout=LONG_S) is None


@pytest.mark.usefixtures("bank")
def test_a_worker_publishes_the_types_and_the_fields_that_have_serializers(inspector):
    published = declared_kinds(inspector)["debit"]
    assert published.serialized == ("Account.iban",)
    assert published.types == {"account": "Account", "day": "date"}


def test_a_task_of_django_gets_the_options_of_its_enqueue_but_a_call_by_name_does_not(
    daemon, inspector, redis_url, namespace
):
    kind = "shop.tasks.purge"
    http = CONSOLE | {"enqueue": {kind: {"queue": "default"}}}
    one = daemon(
        config={"django": "mysite.settings", "handlers": {}, "queues": ["default", "emails"]}, http=http
    )
    write_project(one.directory, {"tasks.py": DJANGO_TASKS}, "")
    with Session(one.start()) as session:
        form = session.form(kind)
        session.post("do", data=form | {"value": '{"kwargs": {"days": 365}}'})
        wait_until(lambda: "<dt>priority<dd>7" in session.get(f"kinds/{kind}").text)
    own_id = run_in_project(one, "from shop.tasks import purge\nfound = purge.enqueue(days=365).id")
    with Client(redis_url, namespace=namespace, declarations=True, timeout=LONG_S) as client:
        assert [client.result(task_id, timeout=LONG_S) for task_id in (form["id"], own_id)] == [365, 365]
        by_name = inspector.find_task(client.enqueue(kind, {}, delay="1h").id)
    for task in map(inspector.find_task, (form["id"], own_id)):
        assert (task.priority, task.args["priority"]) == (7, 7)
        assert (task.message.max_retry, task.message.retention) == (1, 86_400)
    assert (by_name.priority, by_name.message.max_retry, by_name.message.retention) == (0, 25, 0)


@pytest.mark.fresh_interpreters
def test_without_the_key_nothing_is_imported_or_read_for_the_form(daemon, redis_url, namespace):
    one = daemon(http=CONSOLE, env={"PYTHONPROFILEIMPORTTIME": "1"}).start()
    with Session(one) as session, Monitor(redis_url.removeprefix("unix://")) as seen:
        assert session.get("kinds").status_code == 200
        assert session.press("noop").status_code == 403
    imported = re.findall(r"\| +(chronosd\.\S+)", one.log_text())
    assert "chronosd.web.console.kinds" in imported
    assert not [name for name in imported if re.search(r"new_task|inspector\.(enqueue|drafting)", name)]
    # only what clients send: the worker's script reads that key whenever it renews its declarations
    assert not [line for line in seen.sent if f'"HGETALL" "{namespace}:kinds"' in line]
