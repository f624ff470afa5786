import uuid
from contextlib import ExitStack

import pytest

from chronosd import Inspector
from tests.support.apps.celery_deployment import OnChronosd
from tests.support.apps.celery_project import CeleryProject
from tests.support.processes import OF_THE_SESSION
from tests.support.waiting import LONG_S


@pytest.fixture
def project(tmp_path, redis_url, namespace):
    """Makes projects whose daemons are not started."""
    with ExitStack() as stack:

        def make(**options):
            options = {"redis_url": redis_url, "namespace": namespace} | options
            return stack.enter_context(CeleryProject(tmp_path / uuid.uuid4().hex[:6], **options))

        yield make


@pytest.fixture
def program(tmp_path, redis_url, namespace):
    """Makes a daemon for a program. It is not started."""
    with ExitStack() as stack:
        yield lambda source, **keys: stack.enter_context(
            OnChronosd(tmp_path / "shop", source, redis_url=redis_url, namespace=namespace, **keys)
        )


@pytest.fixture(scope="module")
def running(tmp_path_factory, server):
    """One daemon for the tests of a file."""
    options = {"redis_url": server.url, "namespace": f"t{uuid.uuid4().hex[:12]}"}
    keys = {"kill_grace": "300ms", "retry": {"base": "10ms"}}
    with CeleryProject(tmp_path_factory.mktemp("celery"), **options, **keys) as one:
        OF_THE_SESSION.add(one.start().pid)
        yield one
        OF_THE_SESSION.discard(one.pid)


@pytest.fixture
def tasks(running):
    with Inspector(running.redis_url, namespace=running.namespace, timeout=LONG_S) as inspector:
        yield inspector
