import uuid
from contextlib import ExitStack

import pytest

from tests.support.apps.celery_deployment import OnCelery, OnChronosd
from tests.support.servers.databases import database


@pytest.fixture(
    params=[
        pytest.param(OnChronosd, id="chronosd"),
        pytest.param(OnCelery, id="celery", marks=pytest.mark.slow),
    ]
)
def deploy(request, tmp_path, redis_url, namespace):
    """Makes deployments that are not started. A test that uses it runs once on each side."""
    with ExitStack() as stack:

        def make(program, **options):
            options = {"redis_url": redis_url, "namespace": namespace} | options
            return stack.enter_context(request.param(tmp_path / uuid.uuid4().hex[:6], program, **options))

        yield make


@pytest.fixture
def database_url():
    with database("postgresql") as server:
        yield f"postgresql+psycopg://shop@/postgres?host={server.folder}"
