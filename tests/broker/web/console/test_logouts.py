"""After "Log out", a copy of the cookie opens nothing: on any console, and whatever state Redis is in."""

import asyncio
import time
from functools import wraps
from urllib.parse import urlencode

import pytest
from starlette.responses import PlainTextResponse

from chronosd.config.load import parse
from chronosd.ipc.login_link import make_link
from chronosd.ipc.shared_status import ConsoleSpec
from chronosd.web.console import logouts
from chronosd.web.console.guard import Guard
from tests.support.interfaces.views import get
from tests.support.interfaces.visitor import Visitor
from tests.support.servers.plain_client import connect
from tests.support.waiting import LONG_S

LINK_KEY = b"l" * 32


def on_one_loop(test):
    """Runs a whole test on one event loop, on which a console retries in the background."""
    return wraps(test)(lambda **fixtures: asyncio.run(test(**fixtures)))


async def _token_page(scope, receive, send):
    await PlainTextResponse(scope["state"]["token"])(scope, receive, send)


@pytest.fixture
def console(tmp_path, namespace):
    """Makes the console of one more daemon. All have one key for sessions."""
    (tmp_path / "key").touch(0o600)
    (tmp_path / "key").write_text("k" * 32)
    text = f"namespace: {namespace}\nqueues: [q]\nhandlers: {{k: m:f}}\n"
    text += "http: {listen: '127.0.0.1:9980', console: true, session_key_file: key}\n"
    config = parse(text, source="chronos.yaml", base=tmp_path, env={})
    return lambda url: Guard(_token_page, ConsoleSpec(config, url, b"", LINK_KEY))


async def log_in(guard):
    """Returns the cookies of a new session."""
    visitor = Visitor(guard)
    await get(visitor, f"/login?once={make_link(LINK_KEY, 'anna', time.time())}")
    return visitor.cookies


async def token_of(guard, cookies):
    answer = await get(Visitor(guard, cookies=dict(cookies)), "/")
    return answer.text if answer.status == 200 else None


async def log_out(guard, cookies, token=None):
    """Presses "Log out", and returns the page that follows. ``cookies`` stay as they are, like a copy."""
    visitor = Visitor(guard, cookies=dict(cookies))
    form = urlencode({"token": token or await token_of(guard, cookies)}).encode()
    assert (await visitor.send("POST", "/logout", {"sec-fetch-site": "same-origin"}, [form])).status == 303
    return (await get(visitor, "/login")).text


@on_one_loop
async def test_a_logout_ends_only_its_session_on_every_console(console, redis_url):
    first, second = console(redis_url), console(redis_url)
    copy, other = await log_in(first), await log_in(first)
    form = urlencode({"token": await token_of(second, copy)}).encode()
    assert "this daemon only" not in await log_out(first, copy)
    for guard in (first, second, console(redis_url)):
        assert not await token_of(guard, copy)
        assert await token_of(guard, other)
    thief = Visitor(second, cookies=copy)
    assert "This session was logged out." in (await get(thief, "/login")).text
    assert (await thief.send("POST", "/do", {"sec-fetch-site": "same-origin"}, [form])).status == 303


@on_one_loop
async def test_a_logout_reaches_other_consoles_through_a_full_server(console, fresh_server):
    first = console(fresh_server.url)
    copy = await log_in(first)
    with connect(fresh_server.url) as redis:
        redis.config_set("maxmemory", 1)
    assert "this daemon only" not in await log_out(first, copy)
    assert not await token_of(console(fresh_server.url), copy)


@on_one_loop
async def test_a_console_restores_the_logouts_that_redis_has_lost(console, redis_url, redis, ns):
    first, second = console(redis_url), console(redis_url)
    copy, other = await log_in(first), await log_in(first)
    await log_out(first, copy)
    assert await token_of(second, other)
    assert redis.delete(ns.logouts)
    assert await token_of(second, other)
    assert not await token_of(console(redis_url), copy)


@on_one_loop
async def test_logouts_are_forgotten_once_their_cookies_have_expired(console, redis_url, redis, ns):
    redis.zadd(ns.logouts, {"yesterday": time.time() - 86_400})
    first = console(redis_url)
    await log_out(first, await log_in(first))
    (kept,) = redis.zrange(ns.logouts, 0, -1)
    assert kept != b"yesterday"
    assert 12 * 3600 < redis.ttl(ns.logouts) <= 13 * 3600


@on_one_loop
async def test_during_an_outage_sessions_continue_and_a_logout_is_shared_afterwards(
    console, proxy, redis_url, monkeypatch
):
    monkeypatch.setattr(logouts, "_RETRY_S", 0.05)
    first, second = console(proxy.url), console(redis_url)
    earlier, copy, other = [await log_in(first) for _ in range(3)]
    await log_out(first, earlier)
    proxy.mode = "mute"
    assert "Logged out of this daemon only" in await log_out(first, copy)
    assert [bool(await token_of(first, cookies)) for cookies in (earlier, copy, other)] == [
        False,
        False,
        True,
    ]
    assert await token_of(second, copy)
    proxy.mode = "pass"
    async with asyncio.timeout(LONG_S):
        while await token_of(second, copy):  # noqa: ASYNC110 - polls
            await asyncio.sleep(0.02)


@on_one_loop
async def test_a_console_that_starts_during_an_outage_accepts_only_new_sessions(
    console, proxy, redis_url, monkeypatch
):
    first, clock = console(redis_url), time.time
    copy, other = await log_in(first), await log_in(first)
    token = await token_of(first, copy)
    monkeypatch.setattr(time, "time", lambda: clock() + 60)
    proxy.mode = "refuse"
    late = console(proxy.url)
    assert "cannot be checked" in (await get(Visitor(late, cookies=dict(other)), "/login")).text
    assert not await token_of(late, other)
    assert await token_of(late, await log_in(late))
    assert "Logged out of this daemon only" in await log_out(late, copy, token)
    proxy.mode = "pass"
    async with asyncio.timeout(LONG_S):
        while not await token_of(late, other):  # noqa: ASYNC110 - polls
            await asyncio.sleep(0.02)
    assert not await token_of(late, copy)
