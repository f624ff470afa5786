import pytest

from tests.support.apps.troubles import HANDLERS
from tests.support.daemons.watched import Watched
from tests.support.servers.chat import Chat, serving
from tests.support.waiting import wait_until


@pytest.fixture
def chat():
    with serving(Chat()) as chat:
        yield chat


@pytest.fixture
def watched(daemon, chat, inspector):
    def start(*urls, keys=None, **alerts):
        one = daemon(handlers=HANDLERS, config={"handlers": ["handlers"], **(keys or {})}).start()
        wait_until(lambda: any(found.name == one.name and found.ready for found in inspector.daemons()))
        return Watched(one, [*urls] or [chat.url], alerts)

    return start
