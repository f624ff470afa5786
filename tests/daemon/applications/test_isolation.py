"""No task sees the state of another, and failures reach the application's logging and Sentry."""

import gzip
import json
import sqlite3
import threading
from collections import Counter
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from tests.support.waiting import LONG_S, wait_until


@pytest.mark.slow
def test_every_task_of_a_backlog_begins_with_the_context_of_the_lifespan(application):
    app = application("context", concurrency=64)
    app.backlog(["on_loop", "on_loop", "in_thread"], 1000)
    app.daemon.start()
    wait_until(lambda: len(app.notes("kept")) == 3000)
    assert Counter(app.notes("began")) == {"of-lifespan 1 12 {} warn": 3000}
    assert set(app.notes("kept")) == {"True"}
    assert [app.call("in_pool") for _ in range(3)] == [False] * 3
    assert app.call("has_sentry") is False


def test_each_final_failure_is_one_error_record_and_no_line_is_printed_twice(application):
    app = application("logs", retry={"base": "10ms", "cap": "10ms"})
    errors = {"fail": "KeyError", "fail_async": "ValueError", "skip": "SkipRetry", "postpone": "RetryIn"}
    errors |= {"typed": "InvalidPayload", "no_json": "-"}
    expected = [(app.enqueue(kind, "x", max_retry=1).id, f"ERROR {name}") for kind, name in errors.items()]
    app.daemon.start()
    app.call("talk")
    app.call("fail_in_callback")
    wait_until(lambda: len(app.daemon.log_records("task archived")) == len(errors))
    assert app.daemon.stop() == 0
    records = [(entry.id, entry.note) for entry in app.daemon.ledger.entries("record")]
    assert sorted(records) == sorted([*expected, ("-", "ERROR ZeroDivisionError")])
    printed, in_file = app.daemon.log_text(), (app.daemon.directory / "app.log").read_text()
    for line, is_printed in (("from the library", True), ("from the shop", False)):  # the file claims both
        assert (printed.count(line), in_file.count(line)) == (is_printed, 1)
    assert printed.count('"level":"error"') == len(records)


def test_a_sync_handler_is_reported_before_its_timeout_kills_the_worker(application):
    app = application("logs", timeout="100ms")
    app.daemon.start()
    app.enqueue("stuck")
    app.wait_logged("worker killed")
    assert app.notes("record") == ["ERROR TimeoutError"]


class Receiver(BaseHTTPRequestHandler):
    """Takes Sentry's events once it is let, and answers a GET with its path."""

    def do_POST(self):  # noqa: N802, RUF100
        body = gzip.decompress(self.rfile.read(int(self.headers["Content-Length"])))
        self.server.is_open.wait(LONG_S)
        self.server.events += [item for item in map(json.loads, body.splitlines()) if "exception" in item]
        self.do_GET()

    def do_GET(self):  # noqa: N802, RUF100
        self.send_response(200)
        self.end_headers()
        self.wfile.write(self.path.encode())

    def log_message(self, *_):
        pass


@pytest.fixture
def receiver():
    with ThreadingHTTPServer(("127.0.0.1", 0), Receiver) as server:
        server.socket.listen(100)
        server.events, server.is_open = [], threading.Event()
        threading.Thread(target=server.serve_forever, args=(0.02,)).start()
        yield server
        server.is_open.set()
        server.shutdown()


@pytest.mark.slow
def test_an_application_of_real_libraries_through_a_backlog_a_reload_and_a_stop(application, receiver):
    app = application("shop", env={"RECEIVER": f"127.0.0.1:{receiver.server_port}"}, kill_grace="60s")
    one = app.daemon
    with closing(sqlite3.connect(one.directory / "shop.db")) as database:
        database.execute("CREATE TABLE totals (n, total)")
        receiver.is_open.set()
        tasks = app.backlog(["store", "fetch"], 40)
        one.start()
        assert one.ask("reload", wait=True)["ok"]
        receiver.is_open.clear()  # events pile up in both workers until the stop
        (one.directory / "reloaded").touch()
        tasks += app.backlog(["store", "fetch"], 40)
        wait_until(lambda: len(one.log_records("task archived")) == 16)
        for index, info in enumerate(tasks):
            assert index % 20 < 2 or app.result(info) is None
        one.ask("stop")
        wait_until(lambda: "Sentry is attempting to send" in one.log_text())
        receiver.is_open.set()
        assert one.wait() == 0
        totals = database.execute("SELECT * FROM totals").fetchall()
    assert Counter(totals) == {(n, n * (n + 1) // 2): 2 for n in range(40)}
    orders = {info.id: (info.kind, index // 2 % 40) for index, info in enumerate(tasks)}
    failed = {event["exception"]["values"][-1]["value"]: event for event in receiver.events}
    assert len({event["event_id"] for event in receiver.events}) == len(failed) == 16
    for task_id, event in failed.items():
        kind, order = orders[task_id]
        assert event["user"]["id"] == task_id
        assert event["tags"] == {"service": "shop", "chronosd.kind": kind, f"order{order}": "yes"}
