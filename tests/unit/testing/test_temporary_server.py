"""Under the fixtures, a temporary server stands in for the application's own."""

import pytest

from tests.support.apps.application import run_pytest, run_python, write_files

pytestmark = pytest.mark.integration

APP = """
    from contextlib import asynccontextmanager
    from chronosd import AsyncClient, Client, Inspector, Worker, handler
    from where import NAMESPACE, URL

    client = Client(URL, namespace=NAMESPACE, timeout=180)
    inspector = Inspector(URL, namespace=NAMESPACE, timeout=180)
    async_client = AsyncClient.from_config("other.yaml", timeout=180)
    ran = []

    @handler("note")
    def note(text: str):
        ran.append(text)

    def database():
        ran.append("outbox")

    @asynccontextmanager
    async def lifespan():
        async with Worker.from_config("chronos.yaml", outbox={"connect": database}) as worker:
            yield worker
"""
TESTS = """
    import asyncio, pytest
    from chronosd import Client, Inspector, Worker
    from app import *

    @pytest.fixture(scope="module", autouse=True)
    def wider():
        with Worker([note], redis=URL, namespace=NAMESPACE) as worker:
            worker.wait_idle(180)

    def test_lifespan(chronosd_recorder):
        async def serve():
            async with lifespan() as worker, async_client:
                await note.aenqueue("recorded")
                await async_client.enqueue("note", {"text": "own client"})
                await worker.await_idle(180)
        asyncio.run(serve())
        assert (ran, len(chronosd_recorder.enqueued)) == (["own client"], 1)

    def test_worker(chronosd_worker):
        global shared
        shared = Inspector.sharing(client)
        client.enqueue("note", {"text": "fixture"})
        chronosd_worker.wait_idle(180)
        assert ran[-1] == "fixture"

    def test_clients(chronosd_inline):
        Client.from_config("chronos.yaml", timeout=180).enqueue("note", {"text": "left"})
        assert inspector.queue_stats("default").pending == shared.queue_stats("default").pending == 1

    def test_own_server(chronosd_server, monkeypatch):
        monkeypatch.setenv("CHRONOSD_REDIS_URL", chronosd_server.url)
        assert str(chronosd_server.state_dir) in repr(Client())

    @pytest.mark.chronosd_real_server
    def test_asks(chronosd_recorder):
        assert inspector.queue_stats("default").pending == 5
"""


@pytest.mark.parametrize("suite", ["usefixtures = chronosd_recorder", ""])
def test_workers_and_the_clients_beside_them_leave_the_real_server_alone(
    tmp_path, redis_url, namespace, client, redis, suite
):
    def stored():
        return {key: redis.dump(key) for key in redis.scan_iter(f"{namespace}:*")}

    client.enqueue_many([("note", {"text": "real"})] * 5)
    before = stored()
    rest = f"namespace: {namespace}\nqueues: [default]\nhandlers: [app]"
    files = {
        "chronos.yaml": f"redis: {redis_url}\n{rest}",
        "other.yaml": f"redis: unix://{tmp_path}/other\n{rest}",
        "where.py": f"URL, NAMESPACE = {redis_url + '?db=0'!r}, {namespace!r}",
        "pytest.ini": f"[pytest]\naddopts = --strict-markers\n{suite}",
    }
    output = run_pytest(tmp_path, files | {"app.py": APP, "test_app.py": TESTS})
    assert stored() == before
    assert "5 passed in" in output, output


END_TO_END = """
    import subprocess, sys, pytest
    from chronosd import Client, Inspector, Worker
    from app import add
    from where import NAMESPACE, URL

    client = Client(URL, namespace=NAMESPACE, timeout=180)

    @pytest.mark.chronosd_real_server
    def test_marked_daemon():
        test_daemon()

    def test_daemon():
        task = client.enqueue(add.bind(1, 2))
        subprocess.run([sys.executable, "-m", "chronosd", "run", "--burst"], check=True, timeout=180)
        assert client.status(task).result == 3

    def test_worker_after_a_first_use():
        Inspector.sharing(client).paused_queues()
        with Worker([add], redis=URL, namespace=NAMESPACE) as worker:
            task = client.enqueue(add.bind(2, 2))
            worker.wait_idle(180)
        assert client.status(task).result == 4

    def test_worker_after_enqueueing():
        task = client.enqueue(add.bind(2, 3))
        with Worker([add], redis=URL, namespace=NAMESPACE) as worker:
            worker.wait_idle(180)
        assert client.status(task).result == 5

    def test_environment(monkeypatch):
        monkeypatch.setenv("CHRONOSD_REDIS_URL", URL)
        Client(namespace=NAMESPACE, timeout=180).enqueue(add.bind(1, 1), queue="unserved")

    @pytest.fixture(scope="class")
    def worker():
        with Worker([add], redis=URL, namespace=NAMESPACE) as worker:
            yield worker

    class TestWiderWorker:
        @pytest.mark.parametrize("n", [1, 2])
        def test_follows(self, worker, n):
            task = client.enqueue(add.bind(n, 0))
            worker.wait_idle(180)
            assert client.status(task).result == n

    def test_other_failure():
        assert False
"""

KEEP_URLS = ("-o", "chronosd_redirect_urls=false")


@pytest.fixture
def run_suite(tmp_path, redis_url, namespace):
    def run(selection, *words):
        app = (
            "import chronosd\n@chronosd.handler('add', retention='1h')\ndef add(a: int, b: int): return a + b"
        )
        files = {
            "chronos.yaml": f"redis: {redis_url}\nnamespace: {namespace}\nqueues: [default]\nhandlers: [app]",
            "where.py": f"URL, NAMESPACE = {redis_url!r}, {namespace!r}",
            "pytest.ini": "[pytest]\nusefixtures = chronosd_recorder",
        }
        write_files(tmp_path, files | {"app.py": app, "test_app.py": END_TO_END})
        return run_python(tmp_path, "-m", "pytest", "-q", "-p", "no:cacheprovider", "-k", selection, *words)

    return run


@pytest.mark.slow
@pytest.mark.parametrize("words", [("test_marked_daemon",), ("test_daemon", *KEEP_URLS)])
def test_an_end_to_end_test_can_reach_a_daemon(run_suite, words):
    output = run_suite(*words)
    assert "1 passed" in output, output


def test_a_client_that_is_given_the_real_url_is_redirected(run_suite, redis, ns):
    output = run_suite("after_enqueueing")
    assert "1 passed" in output, output
    assert not list(redis.scan_iter(f"{ns.prefix}:*"))


def test_a_client_that_keeps_its_url_follows_a_redirected_worker(run_suite, redis, ns):
    output = run_suite("first_use or environment or follows", *KEEP_URLS)
    assert "4 passed" in output, output
    assert not list(redis.scan_iter(f"{ns.prefix}:*"))


def test_only_a_failure_under_a_redirection_names_the_marker(run_suite):
    output = run_suite("after_enqueueing or other_failure", "--show-capture=no", *KEEP_URLS)
    assert "2 failed" in output, output
    note = "To use the real server, add @pytest.mark.chronosd_real_server"
    redirected, _, other = output.partition("_ test_other_failure _")
    assert (note in redirected, note in other) == (True, False)
