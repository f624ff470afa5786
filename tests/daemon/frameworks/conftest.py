import doctest
import re
import subprocess
import sys
from contextlib import ExitStack

import httpx
import pytest
import yaml

from tests.support.apps.django_project import manage
from tests.support.manual.documents import blocks
from tests.support.waiting import LONG_S, wait_until


class Project:
    """The directory of a reader who follows a page. Only the server and the namespace are the test's."""

    def __init__(self, page, daemon, stack, yaml_blocks):
        self.page, self.daemon, self._stack = page, daemon, stack
        config = yaml.safe_load("".join(yaml_blocks or blocks(page, "yaml")))
        config |= {"redis": daemon.redis_url, "namespace": daemon.namespace, "workers": 1}
        daemon.config_path.write_text(yaml.safe_dump(config))

    def append(self, name, text):
        path = self.daemon.directory / name
        path.parent.mkdir(exist_ok=True)
        with path.open("a") as file:
            file.write(text)

    def write_examples(self):
        """Adds each example to the file that its first line names."""
        for block in blocks(self.page, "python"):
            if named := re.match(r"# (\S+\.py)\n", block):
                self.append(named[1], block)

    @property
    def typed_lines(self):
        """The statements that the page has the reader type into a shell."""
        examples = doctest.DocTestParser().get_examples("\n".join(blocks(self.page, "pycon")))
        return "".join(example.source for example in examples)

    def python(self, *words):
        ended = manage(self.daemon, *words)
        assert ended.returncode == 0, ended.stdout + ended.stderr + self.daemon.log_tail()
        return ended.stdout + ended.stderr

    def serve(self, *words, cwd=None):
        """Starts a web server that prints its address. Returns a client for it, and sets ``server``."""
        log = self.daemon.directory / "web.log"
        self.server = server = subprocess.Popen(
            [sys.executable, "-u", *words],
            cwd=cwd or self.daemon.directory,
            env=self.daemon.environment,
            stdout=self._stack.enter_context(log.open("w")),
            stderr=subprocess.STDOUT,
        )
        self._stack.enter_context(server)
        self._stack.callback(server.kill)

        def address():
            assert server.poll() is None, log.read_text()
            return re.search(r"(http://127\.0\.0\.1:\d+)\D", log.read_text())

        url = wait_until(address)[1]
        browser = httpx.Client(base_url=url, timeout=LONG_S, trust_env=False, headers={"Connection": "close"})
        return self._stack.enter_context(browser)


def poll(browser, url):
    """The status of a task that has ended. Its state is None while it waits in an outbox."""

    def ended():
        status = browser.get(url).json()
        return status["done"] and status["state"] and status

    return wait_until(ended)


@pytest.fixture
def project(daemon):
    with ExitStack() as stack:
        yield lambda page, yaml_blocks=(), **options: Project(page, daemon(**options), stack, yaml_blocks)
