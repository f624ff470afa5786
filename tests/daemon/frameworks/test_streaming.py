"""The applications of the page "streaming", and the output of Django's own tasks."""

import json
import os
import signal
from itertools import islice

import pytest

from tests.support.apps.django_project import run_in_project, write_project
from tests.support.interfaces.browser import LIMIT_MS, expect
from tests.support.manual.documents import blocks, recipe
from tests.support.servers.proxy import Proxy
from tests.support.waiting import LONG_S

pytestmark = pytest.mark.frameworks

FIRST_HALF, SECOND_HALF = ["Why? ", "<b>Because</b>", "\n\n"], ["of é ", "and\r\ndata: so on."]
MODEL = f"""
import asyncio
from pathlib import Path

from chronosd import SkipRetry, current_task

async def generate(question):
    if question == "Hang?" and current_task().attempt == 1:
        yield "A false start"
        await asyncio.Event().wait()
    for text in {FIRST_HALF!r}:
        yield text
    if question == "Fail?":
        raise SkipRetry("a secret")
    while not Path("released").exists():
        await asyncio.sleep(0.01)
    for text in {SECOND_HALF!r}:
        yield text
"""
"""A model that pauses in the middle of its answer until `release` is called."""

CONFIG = "queues: [default]\nhandlers: [shop.tasks]\n"
KIND = "shop.tasks.answer"
UVICORN = ("-m", "uvicorn", "--port", "0")
DJANGO_ENV = {"DJANGO_SETTINGS_MODULE": "mysite.settings"}
DJANGO_SETTINGS = """
ALLOWED_HOSTS = ["127.0.0.1"]
ROOT_URLCONF = "shop.urls"
DATABASES["default"]["ATOMIC_REQUESTS"] = True
"""
DJANGO_URLS = """
from django.db import connection
from django.http import StreamingHttpResponse
from django.urls import path

from shop.tasks import answer
from shop.views import follow

def ask(request):
    assert connection.in_atomic_block
    return StreamingHttpResponse(answer.enqueue("Why?").stream().sse(), content_type="text/event-stream")

urlpatterns = [path("answers", ask), path("answers/<task_id>", follow)]
"""
DJANGO_TASKS = """
from chronosd import current_task
from django.tasks import task

@task
def counts(end):
    yield from range(end)
    return "counted"

@task
async def counts_async(end):
    for number in range(end):
        yield number

@task
def emits(end):
    for number in range(end):
        current_task().emit(number)
    return "emitted"
"""


def write_application(shop):
    shop.write_examples()
    shop.append("shop/model.py", MODEL)
    shop.append("shop/static/answer.html", *blocks("streaming", "html"))


def release(shop):
    shop.append("released", "")


def events(response):
    """Yields the type, the value and the id of each server-sent event, as soon as it arrives."""
    assert response.headers["Content-Type"].startswith("text/event-stream")
    fields = {}
    for line in response.iter_lines():
        name, _, value = line.partition(": ")
        fields[name] = value
        if not line and "data" in fields:
            yield fields.get("event", "message"), json.loads(fields["data"]), fields.get("id")
            fields = {}


def values(received):
    return [value if name == "message" else (name, value) for name, value, _ in received]


def read_to_end(web, task_id, after=None):
    with web.stream("GET", f"/answers/{task_id}", headers={"Last-Event-ID": after} if after else {}) as reply:
        return values(events(reply))


def check_the_view(shop, web, client):
    """A viewer gets pieces while the task runs, resumes after them, and learns how the task has ended."""
    task_id = client.enqueue(KIND, {"question": "Why?"}).id
    with web.stream("GET", f"/answers/{task_id}") as reply:
        received = [*islice(events(reply), len(FIRST_HALF))]
    assert values(received) == FIRST_HALF
    release(shop)
    rest = [*SECOND_HALF, ("end", "completed")]
    assert read_to_end(web, task_id, after=received[-1][2]) == rest
    assert read_to_end(web, task_id, after="nonsense") == [("restart", None), *FIRST_HALF, *rest]

    failing = client.enqueue(KIND, {"question": "Fail?"}).id
    assert read_to_end(web, failing) == [*FIRST_HALF, ("end", "archived")]
    for unknown in ("unknown", client.enqueue("another", delay="1h").id):
        assert read_to_end(web, unknown) == [("end", None)]


@pytest.fixture
def shop(project):
    shop = project("streaming", [CONFIG])
    write_application(shop)
    return shop


@pytest.mark.parametrize(
    "command",
    [(*UVICORN, "shop.main:app"), ("-m", "flask", "--app", "shop.app", "run", "--port", "0")],
    ids=["fastapi", "flask"],
)
def test_a_viewer_follows_and_resumes_an_answer(shop, client, command):
    shop.daemon.start()
    web = shop.serve(*command)
    assert "EventSource" in web.get("/static/answer.html").text
    check_the_view(shop, web, client)


@pytest.mark.parametrize("interface", ["wsgi", "asgi"])
def test_django_streams_an_answer_also_from_the_atomic_view_that_enqueues_it(project, client, interface):
    site = project("streaming", ["queues: [default]\ndjango: mysite.settings\n"], env=DJANGO_ENV)
    write_project(site.daemon.directory, {"urls.py": DJANGO_URLS}, DJANGO_SETTINGS)
    write_application(site)
    site.python("-m", "django", "migrate")
    command = ("-m", "django", "runserver", "--noreload", "0")
    if interface == "asgi":
        command = (*UVICORN, "--factory", "django.core.asgi:get_asgi_application")
        for name in ("views.py", "urls.py"):
            file = site.daemon.directory / "shop" / name
            file.write_text(file.read_text().replace(".sse()", ".asse()"))
    site.daemon.start()
    web = site.serve(*command)

    with web.stream("POST", "/answers") as reply:
        received = events(reply)
        assert values(islice(received, len(FIRST_HALF))) == FIRST_HALF
        check_the_view(site, web, client)
        assert values(received) == [*SECOND_HALF, ("end", "completed")]


def test_djangos_own_tasks_yield_and_emit(daemon):
    one = daemon(config={"django": "mysite.settings", "handlers": []})
    write_project(one.directory, {"tasks.py": DJANGO_TASKS})
    one.start()
    code = f"""
        from chronosd import default_client
        from shop.tasks import counts, counts_async, emits

        found = []
        for result in [task.enqueue(3) for task in (counts, counts_async, emits)]:
            pieces = [*default_client().stream(result.id, timeout={LONG_S})]
            result.refresh()
            found.append([pieces, result.return_value])
    """
    assert run_in_project(one, code) == [[[0, 1, 2], value] for value in ("counted", None, "emitted")]


def test_the_loop_and_the_tests_of_the_page_pass(shop):
    release(shop)
    assert "2 passed" in shop.python("-m", "pytest", "-q", "test_answer.py")
    shop.daemon.start()
    loop = recipe("streaming", "python", "on_restart=")
    printed = shop.python("-c", f"from shop.tasks import answer\n{loop}print(ascii(texts))")
    assert printed == f"{FIRST_HALF + SECOND_HALF!a}\n"


@pytest.mark.browser
@pytest.mark.slow(in_gate=True)
def test_the_page_ends_with_the_exact_answer_after_a_killed_worker_and_a_lost_connection(shop, chromium):
    def wait_for_text(texts):
        # `to_have_text` would ignore differences in whitespace
        expect(page.locator("#answer")).to_have_js_property("textContent", "".join(texts))

    shop.daemon.start()
    web = shop.serve(*UVICORN, "shop.main:app")
    path = web.post("/answers", params={"question": "Hang?"}).headers["Location"]
    # not the fixture `tab`, which fails because Chromium logs the lost connection
    with Proxy(f"redis://127.0.0.1:{web.base_url.port}") as network, chromium.new_context() as context:
        page = context.new_page()
        page.goto(f"http://127.0.0.1:{network.port}{path}", timeout=LIMIT_MS)
        wait_for_text(["A false start"])

        os.kill(*shop.daemon.worker_pids(), signal.SIGKILL)
        wait_for_text(FIRST_HALF)

        network.mode = "reset"
        network.mode = "pass"
        release(shop)
        expect(page.locator("#state")).to_have_text("completed")
        wait_for_text(FIRST_HALF + SECOND_HALF)
