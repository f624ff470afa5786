import textwrap

import pytest

from tests.support.apps.kinds import KINDS
from tests.support.daemons.running import Application
from tests.support.waiting import wait_until

PRELUDE = """\
import os, time
from tests.support.apps.jobs import ledger
ledger.write("import", "-")
"""


class Preloaded(Application):
    """A daemon whose module notes each import, and whose function ``probe`` is a kind."""

    def write(self, source):
        self.daemon.write_handlers(PRELUDE + textwrap.dedent(source))

    def touch(self, name):
        (self.daemon.directory / name).touch()

    def template(self, *, other_than=None):
        """Waits until there is one template, which is ready; returns its pid."""

        def only():
            found = self.daemon.ask("status")["templates"]
            return [one["state"] for one in found] == ["ready"] and {found[0]["pid"]} - {other_than}

        return wait_until(only, what="one ready template").pop()


@pytest.fixture
def preloaded(daemon, client):
    def make(source="def probe(task): return 1", **keys):
        config = {
            "preload": True,
            "handlers": {**KINDS, "probe": "handlers:probe"},
            "kill_grace": "60s",
            **keys,
        }
        app = Preloaded(daemon(config=config), client)
        app.write(source)
        return app

    return make
