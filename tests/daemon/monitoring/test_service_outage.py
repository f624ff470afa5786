"""A service that tasks call fails, then hangs, then returns. Every view names the kind and its error."""

import json
import re
import subprocess
import threading
from collections.abc import Callable
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
import yaml

from tests.support.apps.celery_deployment import OnChronosd
from tests.support.daemons.daemon import ROOT, Daemon
from tests.support.interfaces.browser import expect, log_in
from tests.support.interfaces.scrape import address, scrape, total
from tests.support.waiting import LONG_S, wait_until

TASKS = 8
KIND = "mail"
PROCESSED = "chronos_tasks_processed_total"
REFRESH_MS = 120_000
"""The console examines the queues every 30 s, and less often on a busy machine."""
HTTP = {"listen": "127.0.0.1:0", "console": True}


class Service(ThreadingHTTPServer):
    """Answers ``/NUMBER`` according to its ``mode``: ``fails``, ``hangs`` or ``works``."""

    request_queue_size = 64

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Request)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.mode = "fails"
        self.served = set()
        self.is_over = threading.Event()


class Request(BaseHTTPRequestHandler):
    def do_GET(self):
        mode = self.server.mode
        if mode == "hangs":
            self.server.is_over.wait()
            return
        if mode == "works":
            self.server.served.add(int(self.path[1:]))
        self.send_response(200 if mode == "works" else 503)
        self.end_headers()

    def log_message(self, *_):
        pass


@pytest.fixture
def mail_service():
    with Service() as service:
        thread = threading.Thread(target=service.serve_forever, args=(0.05,))
        thread.start()
        yield service
        service.is_over.set()
        service.shutdown()
        thread.join()


@dataclass
class Deployment:
    """A daemon whose kind `KIND` gets a URL. Each failure is retried, but only after days."""

    daemon: Daemon
    queue: str
    send: Callable[[list[str]], object]
    """Enqueues a task for each URL."""
    timeout_error: str
    """Part of the error of an attempt that has hung."""


NATIVE = """
    import urllib.request

    def mail(task):
        urllib.request.urlopen(task.args).close()
"""


@pytest.fixture
def native(daemon, client):
    config = {
        "handlers": {KIND: {"import": "handlers:mail", "timeout": "2s"}},
        "retry": {"base": "300d", "cap": "300d"},
        "kill_grace": "200ms",
        "max_crashes": 20,  # a busy machine may add timeouts
        "http": HTTP,
    }
    one = daemon(handlers=NATIVE, config=config).start()
    return Deployment(one, "default", lambda urls: [client.enqueue(KIND, url) for url in urls], "timeout")


CELERY = f"""
    import urllib.request

    @app.task(name={KIND!r}, autoretry_for=(Exception,), default_retry_delay=300 * 86400, soft_time_limit=2)
    def mail(url):
        urllib.request.urlopen(url).close()
"""


@pytest.fixture
def celery(tmp_path, redis_url, namespace):
    options = {"redis_url": redis_url, "namespace": namespace, "workers": 2, "http": HTTP}
    with OnChronosd(tmp_path / "shop", CELERY, **options) as one:
        one.start()
        yield Deployment(
            one, "celery", lambda urls: one.script(f"[*map(mail.delay, {urls})]"), "SoftTimeLimit"
        )


@pytest.fixture(params=["native", "celery"])
def deployment(request):
    return request.getfixturevalue(request.param)


def run_retries_now(page):
    page.get_by_role("link", name="Overview").click()
    page.get_by_role("button", name="Run retries now…").click()
    page.get_by_role("button", name=re.compile(r"Run \d+ retr")).click()
    expect(page.locator(".job").first).to_contain_text("run again")


def assert_shown(deployment, page, error):
    """The commands and the console name the kind and its error on one line."""
    daemon, both = deployment.daemon, re.compile(f"(?=.*{KIND})(?=.*{error})")
    assert both.search(frame := daemon.run_command("top", "--once").stdout), frame
    # a daemon publishes its share of failed attempts every five seconds
    wait_until(lambda: both.search(daemon.run_command("doctor").stdout), what=f"{error} in doctor's findings")
    (failing,) = json.loads(daemon.run_command("task", "errors", "--json").stdout)["retries"]
    assert (failing["kind"], failing["count"]) == (KIND, TASKS)
    assert error in failing["error"]
    page.get_by_role("link", name="Overview").click()
    expect(page.locator(".alerts > li").filter(has_text=both).first).to_be_visible(timeout=REFRESH_MS)


def assert_alert(deployment, before, after):
    """The supplied rule fires for the kind, if the daemon's counters change like this."""
    series = [
        {
            "series": name + "{" + ", ".join(f'{key}="{text}"' for key, text in labels) + "}",
            "values": f"{before.get((name, labels), 0)}x10 {value}x5",
        }
        for (name, labels), value in after.items()
        if name == PROCESSED
    ]
    firing = 'count by (kind) (ALERTS{alertname="ChronosTasksFailing", alertstate="firing"})'
    check = {
        "expr": firing,
        "eval_time": "15m",
        "exp_samples": [{"labels": f'{{kind="{KIND}"}}', "value": 1}],
    }
    rules = [str(ROOT / "config" / "prometheus-rules.yaml")]
    test = {
        "rule_files": rules,
        "tests": [{"interval": "1m", "input_series": series, "promql_expr_test": [check]}],
    }
    (file := deployment.daemon.directory / "alerts.yaml").write_text(yaml.safe_dump(test))
    done = subprocess.run(["promtool", "test", "rules", file], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.slow
@pytest.mark.browser
@pytest.mark.promtool
def test_an_outage_shows_while_tasks_are_retrying_and_loses_none(deployment, mail_service, tab, inspector):
    daemon, queue = deployment.daemon, deployment.queue

    def counters_after(error, before):
        """Waits until every task awaits a retry after this error, and its attempt is counted."""

        def have_failed():
            return sum(error in task.last_err for task in inspector.list_tasks(queue, "retry").tasks) == TASKS

        def counted():
            found = scrape(address(daemon))
            return found if total(found, PROCESSED) >= total(before, PROCESSED) + TASKS else None

        wait_until(have_failed, what=f"retries after {error}")
        return wait_until(counted)

    deployment.send([f"{mail_service.url}/{number}" for number in range(TASKS)])
    failed = counters_after("503", {})
    page = tab()
    log_in(page, daemon)
    assert_shown(deployment, page, "503")
    assert_alert(deployment, {}, failed)

    mail_service.mode = "hangs"
    run_retries_now(page)
    hung = counters_after(deployment.timeout_error, failed)
    assert_shown(deployment, page, deployment.timeout_error)
    assert_alert(deployment, failed, hung)

    mail_service.mode = "works"
    run_retries_now(page)
    wait_until(lambda: mail_service.served == set(range(TASKS)))
    states = ("pending", "active", "scheduled", "retry", "archived")
    wait_until(lambda: not any(getattr(inspector.queue_stats(queue), state) for state in states))
    assert json.loads(daemon.run_command("task", "errors", "--json").stdout)["retries"] == []


HANGING = """
    import asyncio

    async def mail(task):
        if not task.retried:
            raise TimeoutError("timed out")
        await asyncio.Event().wait()

    async def report(task):
        return "done"
"""


@pytest.mark.slow
def test_the_limit_that_doctor_prints_frees_the_other_tasks(daemon, client, inspector):
    kinds = {KIND: "handlers:mail", "report": "handlers:report"}
    config = {"handlers": kinds, "concurrency": 4, "retry": {"base": "1ms"}, "shutdown_timeout": "200ms"}
    one = daemon(handlers=HANGING, config=config).start()
    client.enqueue_many([(KIND, number) for number in range(40)])
    wait_until(lambda: sum(task.retried for task in inspector.list_tasks("default", "active").tasks) >= 4)

    def behind():
        findings = json.loads(one.run_command("doctor", "--json").stdout)["findings"]
        return next((finding for finding in findings if finding["code"] == "behind"), None)

    report = client.enqueue("report", {}, retention="1h")
    finding = wait_until(behind)
    assert f"kind '{KIND}' holds" in finding["problem"]
    assert inspector.show_task("default", report.id).result is None

    setting = re.search("`(per_kind: .*)` to queue default", finding["remedy"])[1]
    assert "max_in_flight: 2}" in setting  # a reload frees the slots for a while with any limit
    one.write_config(config | {"queues": {"default": yaml.safe_load(setting)}})
    assert one.run_command(*finding["commands"][0].split()[1:]).returncode == 0
    assert client.result(report, timeout=LONG_S) == "done"
