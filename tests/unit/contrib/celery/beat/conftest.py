import pytest

from tests.support.apps.celery_deployment import OnChronosd


@pytest.fixture
def shop(tmp_path):
    """A project with ``beat`` and without a server. Celery is imported only in its processes."""
    with OnChronosd(tmp_path, "", redis_url=f"unix://{tmp_path}/absent", namespace="shop", beat=True) as one:
        yield one
