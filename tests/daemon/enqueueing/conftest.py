"""One daemon for each test module: on one server, and on a cluster with its queues on different nodes."""

from types import SimpleNamespace
from uuid import uuid4

import pytest

from chronosd import Client, Inspector
from tests.support.daemons.daemon import Daemon
from tests.support.processes import OF_THE_SESSION
from tests.support.waiting import LONG_S


@pytest.fixture(scope="module", params=["server", "cluster"])
def site(request, tmp_path_factory):
    url, namespace = request.getfixturevalue(request.param).url, uuid4().hex
    config = {
        "workers": 1,
        "handlers": ["tests.daemon.enqueueing.tasks"],
        "middleware": [f"tests.daemon.enqueueing.tasks:activate_tenant{form}" for form in ("", "_async")],
        "queues": ["default", "a", "b", "c"],
        "on_dead_letter": {"kind": "site:dead", "queue": "c"},
    }
    with (
        Daemon(tmp_path_factory.mktemp("site"), redis_url=url, namespace=namespace, config=config) as daemon,
        Client(url, namespace=namespace, timeout=LONG_S) as client,
    ):
        pid = daemon.start().pid
        OF_THE_SESSION.add(pid)
        yield SimpleNamespace(daemon=daemon, client=client, inspector=Inspector.sharing(client))
        OF_THE_SESSION.discard(pid)
