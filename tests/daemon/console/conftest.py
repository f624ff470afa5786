import pytest

from tests.support.servers.cluster import Cluster
from tests.support.servers.sentinels import Sentinels


@pytest.fixture(params=[Sentinels, Cluster])
def shared_url(request, tmp_path):
    """The URL of each kind of Redis that has several servers."""
    with request.param(tmp_path) as servers:
        yield servers.url
