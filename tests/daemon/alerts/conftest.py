import pytest

from tests.support.servers.chat import Chat, serving


@pytest.fixture
def chat():
    with serving(Chat()) as chat:
        yield chat
