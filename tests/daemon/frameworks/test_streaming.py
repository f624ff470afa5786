"""The applications of the page "streaming", and the output of Django's own tasks."""

import json
import os
import re
import shlex
import signal
from contextlib import ExitStack
from itertools import islice

import httpx
import pytest

from tests.support.apps.django_project import run_in_project, write_project
from tests.support.interfaces.browser import LIMIT_MS, expect
from tests.support.manual.documents import blocks, recipe
from tests.support.servers.databases import database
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
FLASK = ("-m", "flask", "--app", "shop.app", "run", "--port", "0")
CONNECTIONS = 2
"""The size of each application's pool."""

FASTAPI_DB = f"""
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

class Base(DeclarativeBase): ...

class User(Base):
    __tablename__ = "user"
    id: Mapped[int] = mapped_column(primary_key=True)
    token: Mapped[str]

class Question(Base):
    __tablename__ = "question"
    task_id: Mapped[str] = mapped_column(primary_key=True)
    user_id: Mapped[int]

with Session(create_engine("sqlite:///db")) as session:
    Base.metadata.create_all(session.bind)
    session.merge(User(id=1, token="ada"))
    session.merge(User(id=2, token="bob"))
    session.commit()

engine = create_async_engine("sqlite+aiosqlite:///db", pool_size={CONNECTIONS}, max_overflow=0)

async def get_session():
    async with AsyncSession(engine) as session:
        yield session
"""
FASTAPI_LOGIN = """
from fastapi import Response

@app.get("/login/{name}")
async def log_in(name: str, response: Response):
    response.set_cookie("token", name)

@app.get("/own/{task_id}")
async def own(task_id: str, db: Db, user: User = Depends(login)):
    db.add(Question(task_id=task_id, user_id=user.id))
    await db.commit()
"""
FLASK_SITE = f"""
from flask import Flask, session
from flask_sqlalchemy import SQLAlchemy

app = Flask(__name__)
app.secret_key = "only for tests"
app.config["SQLALCHEMY_DATABASE_URI"] = "sqlite:///db"
app.config["SQLALCHEMY_ENGINE_OPTIONS"] = dict(pool_size={CONNECTIONS}, max_overflow=0)
db = SQLAlchemy(app)

class Question(db.Model):
    task_id = db.Column(db.String, primary_key=True)
    user_id = db.Column(db.String)

with app.app_context():
    db.create_all()

@app.get("/login/<name>")
def log_in(name):
    session["user_id"] = name
    return ""

@app.get("/own/<task_id>")
def own(task_id):
    db.session.add(Question(task_id=task_id, user_id=session.get("user_id")))
    db.session.commit()
    return ""
"""
DJANGO_ENV = {"DJANGO_SETTINGS_MODULE": "mysite.settings"}
DJANGO_SETTINGS = """
ALLOWED_HOSTS = ["127.0.0.1"]
ROOT_URLCONF = "shop.urls"
DATABASES["default"]["ATOMIC_REQUESTS"] = True
INSTALLED_APPS += ["django.contrib.auth", "django.contrib.contenttypes", "django.contrib.sessions"]
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
]
"""
DJANGO_MODELS = """
from django.db import models

class Question(models.Model):
    task_id = models.TextField(primary_key=True)
    user = models.ForeignKey("auth.User", models.CASCADE, db_constraint=False)
"""
DJANGO_ASGI = "from django.core.asgi import get_asgi_application\napplication = get_asgi_application()\n"
DJANGO_URLS = """
from django.contrib.auth import login
from django.contrib.auth.models import User
from django.db import connection
from django.http import HttpResponse, StreamingHttpResponse
from django.urls import path

from shop.models import Question
from shop.tasks import answer
from shop.views import follow

def ask(request):
    assert connection.in_atomic_block
    return StreamingHttpResponse(answer.enqueue("Why?").stream().sse(), content_type="text/event-stream")

def log_in(request, name):
    login(request, User.objects.get_or_create(username=name)[0])
    return HttpResponse()

def own(request, task_id):
    Question.objects.create(task_id=task_id, user=request.user)
    return HttpResponse()

urlpatterns = [path("answers", ask), path("answers/<task_id>", follow)]
urlpatterns += [path("login/<name>", log_in), path("own/<task_id>", own)]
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

@task
def leaks() -> Iterator[Secret]:        # as if imported under TYPE_CHECKING
    yield "a secret"
"""


def write_application(shop):
    shop.write_examples()
    shop.append("shop/model.py", MODEL)
    shop.append("shop/db.py", FASTAPI_DB)
    shop.append("shop/main.py", FASTAPI_LOGIN)
    shop.append("shop/site.py", FLASK_SITE)
    shop.append("shop/static/answer.html", *blocks("streaming", "html"))


def uvicorn(application, port=0):
    """Returns Python's arguments for the page's command that serves an application, with a shorter wait."""
    command = re.sub(r"(?<=shutdown )\d+", "0", recipe("streaming", "sh", application))
    return "-m", *shlex.split(command), "--port", str(port)


def django_site(project, settings=""):
    """Writes the page's Django project, and returns it."""
    site = project("streaming", ["queues: [default]\ndjango: mysite.settings\n"], env=DJANGO_ENV)
    files = {"urls.py": DJANGO_URLS, "models.py": DJANGO_MODELS}
    write_project(site.daemon.directory, files, DJANGO_SETTINGS + settings)
    write_application(site)
    site.python("-m", "django", "migrate", "--run-syncdb")
    return site


def serve_wsgi(site):
    return site.serve("-m", "django", "runserver", "--noreload", "--skip-checks", "0")


def serve_asgi(site):
    site.append("mysite/asgi.py", DJANGO_ASGI)
    for name in ("views.py", "urls.py"):
        file = site.daemon.directory / "shop" / name
        file.write_text(file.read_text().replace(".sse()", ".asse()"))
    return site.serve(*uvicorn("mysite.asgi"))


def own(web, task_id):
    """Gives a task to the user who is logged in, and returns its id."""
    web.get(f"/own/{task_id}").raise_for_status()
    return task_id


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
    web.get("/login/ada")
    task_id = own(web, client.enqueue(KIND, {"question": "Why?"}).id)
    with web.stream("GET", f"/answers/{task_id}") as reply:
        received = [*islice(events(reply), len(FIRST_HALF))]
    assert values(received) == FIRST_HALF
    release(shop)
    rest = [*SECOND_HALF, ("end", "completed")]
    assert read_to_end(web, task_id, after=received[-1][2]) == rest
    assert read_to_end(web, task_id, after="nonsense") == [("restart", None), *FIRST_HALF, *rest]

    failing = own(web, client.enqueue(KIND, {"question": "Fail?"}).id)
    assert read_to_end(web, failing) == [*FIRST_HALF, ("end", "archived")]
    for unknown in ("unknown", client.enqueue("another", delay="1h").id):
        assert read_to_end(web, own(web, unknown)) == [("end", None)]

    web.get("/login/bob")
    assert web.get(f"/answers/{task_id}").status_code == 404
    web.cookies.clear()
    assert not web.get(f"/answers/{task_id}").is_success


def check_more_viewers_than_connections(web, client):
    """The site still answers while its viewers follow a task that is due in an hour. Returns its id."""
    web.get("/login/ada")
    task_id = own(web, client.enqueue(KIND, {"question": "Why?"}, delay="1h").id)
    with ExitStack() as stack:
        viewers = []
        for _ in range(CONNECTIONS + 1):
            viewers.append(stack.enter_context(web.stream("GET", f"/answers/{task_id}")).iter_text())
            assert next(viewers[-1]) == ":\n"
        own(web, f"after-{task_id}")
    return task_id


@pytest.fixture
def shop(project):
    shop = project("streaming", [CONFIG])
    write_application(shop)
    return shop


@pytest.mark.parametrize("command", [uvicorn("shop.main"), FLASK], ids=["fastapi", "flask"])
def test_a_viewer_follows_and_resumes_an_answer(shop, client, command):
    shop.daemon.start()
    web = shop.serve(*command)
    assert "EventSource" in web.get("/static/answer.html").text
    web.get("/own/unowned")  # Flask's table allows a question without a user
    assert web.get("/answers/unowned").is_client_error
    check_the_view(shop, web, client)
    check_more_viewers_than_connections(web, client)


@pytest.mark.parametrize("serve", [serve_wsgi, serve_asgi], ids=["wsgi", "asgi"])
def test_django_streams_an_answer_also_from_the_atomic_view_that_enqueues_it(project, client, serve):
    site = django_site(project)
    site.daemon.start()
    web = serve(site)

    with web.stream("POST", "/answers") as reply:
        received = events(reply)
        assert values(islice(received, len(FIRST_HALF))) == FIRST_HALF
        check_the_view(site, web, client)
        assert values(received) == [*SECOND_HALF, ("end", "completed")]


@pytest.mark.slow(in_gate=True)
@pytest.mark.databases
def test_viewers_hold_no_connection_of_djangos_pool_and_let_uvicorn_stop(project, client):
    with database("postgresql") as server:
        settings = {"ENGINE": "django.db.backends.postgresql", "HOST": server.folder, "USER": "shop"}
        settings |= {"NAME": "postgres", "OPTIONS": {"pool": {"min_size": 1, "max_size": CONNECTIONS}}}
        site = django_site(project, f'DATABASES["default"] = {settings}\n')
        check_more_viewers_than_connections(serve_wsgi(site), client)
        task_id = check_more_viewers_than_connections(web := serve_asgi(site), client)

        with web.stream("GET", f"/answers/{task_id}") as reply:
            site.server.terminate()
            site.server.wait(LONG_S)
            with pytest.raises(httpx.RemoteProtocolError):  # no event `end`, so a browser reconnects
                next(events(reply))


def test_events_close_a_connection_unless_it_is_in_a_transaction(daemon):
    one = daemon(config={"django": "mysite.settings", "handlers": []})
    write_project(one.directory, {}, 'DATABASES["default"]["CONN_MAX_AGE"] = None')
    code = """
        from asgiref.sync import async_to_sync
        from chronosd import default_client
        from django.db import connection, transaction

        async def read_async(stream):
            return [event async for event in stream.asse()]

        def stays_open(read):
            connection.cursor().execute("SELECT 1")
            read(default_client().stream("unknown"))
            return connection.connection is not None and connection.is_usable()

        found = []
        for read in (lambda stream: [*stream.sse()], async_to_sync(read_async)):
            with transaction.atomic():
                found.append(stays_open(read) and not connection.closed_in_transaction)
            transaction.set_autocommit(False)
            found.append(stays_open(read))
            transaction.set_autocommit(True)
            found.append(stays_open(read))
    """
    assert run_in_project(one, code) == [True, True, False] * 2


def test_djangos_own_tasks_yield_and_emit(daemon):
    one = daemon(config={"django": "mysite.settings", "handlers": []})
    write_project(one.directory, {"tasks.py": DJANGO_TASKS})
    one.start()
    code = f"""
        from chronosd import TaskFailed, default_client
        from shop.tasks import counts, counts_async, emits, leaks

        found = []
        for result in [task.enqueue(3) for task in (counts, counts_async, emits)]:
            pieces = [*default_client().stream(result.id, timeout={LONG_S})]
            result.refresh()
            found.append([pieces, result.return_value])
        try:
            found += default_client().stream(leaks.enqueue().id, timeout={LONG_S})
        except TaskFailed as failure:
            found.append(failure.error)
    """
    *outputs, error = run_in_project(one, code)
    assert outputs == [[[0, 1, 2], value] for value in ("counted", None, "emitted")]
    assert "'Secret' is not defined" in error


def test_the_loop_and_the_tests_of_the_page_pass(shop):
    release(shop)
    assert "2 passed" in shop.python("-m", "pytest", "-q", "test_answer.py")
    shop.daemon.start()
    loop = recipe("streaming", "python", "on_restart=")
    printed = shop.python("-c", f"from shop.tasks import answer\n{loop}print(ascii(texts))")
    assert printed == f"{FIRST_HALF + SECOND_HALF!a}\n"


@pytest.mark.browser
@pytest.mark.slow(in_gate=True)
def test_the_page_ends_with_the_exact_answer_after_a_killed_worker_and_a_restart_of_uvicorn(shop, chromium):
    def wait_for_text(texts):
        # `to_have_text` would ignore differences in whitespace
        expect(page.locator("#answer")).to_have_js_property("textContent", "".join(texts))

    shop.daemon.start()
    web = shop.serve(*uvicorn("shop.main"))
    web.get("/login/ada")
    path = web.post("/answers", params={"question": "Hang?"}).headers["Location"]
    # not the fixture `tab`, which fails because Chromium logs the lost connection
    with chromium.new_context() as context:
        page = context.new_page()
        page.goto(str(web.base_url.join("/login/ada")), timeout=LIMIT_MS)
        page.goto(str(web.base_url.join(path)), timeout=LIMIT_MS)
        wait_for_text(["A false start"])

        os.kill(*shop.daemon.worker_pids(), signal.SIGKILL)
        wait_for_text(FIRST_HALF)

        shop.server.terminate()
        shop.server.wait(LONG_S)  # although the tab's stream cannot end before the release
        release(shop)
        shop.serve(*uvicorn("shop.main", web.base_url.port))
        expect(page.locator("#state")).to_have_text("completed")
        wait_for_text(FIRST_HALF + SECOND_HALF)
