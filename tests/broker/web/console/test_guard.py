"""Who gets into the console, by which way, and what is refused."""

import asyncio
import json
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.routing import Route

from chronosd import log
from chronosd.config.load import parse
from chronosd.config.users import User, hash_password, write_users
from chronosd.ipc.login_link import make_link
from chronosd.ipc.shared_status import ConsoleSpec, SharedStatus
from chronosd.web.app import MoreHeaders
from chronosd.web.console import app, forms, login
from chronosd.web.console.guard import Guard
from chronosd.web.console.sessions import SESSION_S
from chronosd.web.hosts import HEADERS, HostCheck
from tests.support.interfaces.visitor import Answer, Visitor

LINK_KEY = b"l" * 32
PASSWORD = "correct horse"
HASH = hash_password(PASSWORD)

Open = Callable[..., Visitor]


async def _page(request: Request) -> JSONResponse:
    """Stands for the pages: tells what the guard has found out."""
    user = request.state.user
    form = getattr(request.state, "form", None)
    return JSONResponse(
        {
            "name": user.name,
            "operates": user.may_operate,
            "can_log_out": user.can_log_out,
            "token": request.state.token,
            "form": None if form is None else form.fields,
        }
    )


PAGES = Starlette(routes=[Route("/{path:path}", _page, methods=["GET", "POST"])])


@pytest.fixture
def users(tmp_path: Path) -> Path:
    path = tmp_path / "users"
    lines = [User("anna", "operate", HASH), User("bob", "read", HASH), User("carl", "operate", "-")]
    write_users(path, {user.name: user for user in lines})
    return path


@pytest.fixture
def console(users: Path, redis_url: str, namespace: str, monkeypatch: pytest.MonkeyPatch) -> Open:
    """Makes a visitor of a console with these keys of ``http``. No time passes for its login throttle."""
    monkeypatch.setattr(login, "Attempts", partial(login.Attempts, clock=lambda: 1000.0))

    def build(
        key: bytes = b"s" * 32,
        link_key: bytes = LINK_KEY,
        name: str = "one",
        has_pages: bool = False,
        **http: Any,
    ) -> Visitor:
        http = {"listen": "127.0.0.1:9980", "console": True, "users_file": str(users), **http}
        text = f"name: {name}\nqueues: [q]\nhandlers: {{k: m:f}}\nhttp: {json.dumps(http)}\n"
        text += f"namespace: {namespace}\n"
        config = parse(text, source="chronos.yaml", base=Path("/"), env={})
        assert config.http is not None
        spec = ConsoleSpec(config, redis_url, key, link_key)
        guard = Guard(app.build(SharedStatus(), spec) if has_pages else PAGES, spec)
        return Visitor(MoreHeaders(HostCheck(guard, config.http), HEADERS))

    return build


@pytest.fixture(autouse=True)
def _log(capfd: pytest.CaptureFixture[str]) -> None:
    log.configure("info", "json", role="web")


def logged(capfd: pytest.CaptureFixture[str]) -> list[dict[str, Any]]:
    return [json.loads(line) for line in capfd.readouterr().err.splitlines() if line.startswith("{")]


def log_in(visitor: Visitor, name: str = "anna", password: str = PASSWORD, **headers: str) -> Any:
    return visitor.post("/login", [("name", name), ("password", password)], **headers)


def follow(visitor: Visitor, answer: Answer) -> Answer:
    return visitor.get(answer.leads_to.removeprefix("http://127.0.0.1:9980"))


def link(key: bytes = LINK_KEY, at: float | None = None) -> str:
    return f"/login?once={make_link(key, 'eva@host', time.time() if at is None else at)}"


# -- without a login ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "path", ["/", "/queues/mail?state=retry", "/tasks/a/b", "/do", "/none", "//x", "/login/x"]
)
def test_without_a_login_every_page_leads_to_the_login_page(console: Open, path: str) -> None:
    visitor = console()
    answer = visitor.get(path)
    assert answer.status == 303
    assert answer.leads_to.startswith("http://127.0.0.1:9980/login")
    assert answer.body == b""
    assert visitor.post(path, [("do", "pause")]).status == 303


def test_the_login_page_says_how_to_get_in(console: Open) -> None:
    page = console().get("/login")
    assert page.status == 200
    assert 'type="password"' in page.text
    assert "chronosd console" in page.text
    alone = console(users_file=None).get("/login")
    assert 'type="password"' not in alone.text
    assert "chronosd console" in alone.text


def test_after_the_login_the_page_follows_that_was_asked_for(console: Open) -> None:
    visitor = console()
    asked = visitor.get("/queues/mail?state=retry&kind=a%26b")
    page = visitor.get(asked.leads_to.removeprefix("http://127.0.0.1:9980"))
    assert 'name="back" value="queues/mail?state=retry&amp;kind=a%26b"' in page.text
    back = "queues/mail?state=retry&kind=a%26b"
    done = visitor.post("/login", [("name", "anna"), ("password", PASSWORD), ("back", back)])
    assert follow(visitor, done).leads_to == f"http://127.0.0.1:9980/{back}"


@pytest.mark.parametrize(
    "back",
    [
        "https://evil.example", "//evil.example", "///evil.example", "\\\\evil.example", "/\\evil.example",
        "javascript:alert(1)", "../other", "a/%2e%2e/%2E%2e/x", "x\r\nset-cookie: a=b", "\t//evil.example",
        "logout",
    ],
)  # fmt: skip
def test_no_value_of_back_leads_to_another_site(console: Open, back: str) -> None:
    visitor = console()
    done = follow(visitor, visitor.post("/login", [("name", "anna"), ("password", PASSWORD), ("back", back)]))
    assert done.leads_to.startswith("http://127.0.0.1:9980/")
    assert done.headers["location"].isprintable()
    assert not done.leads_to.endswith(("/other", "logout"))


# -- passwords ------------------------------------------------------------------------------------------


def test_a_user_gets_the_role_of_the_file(console: Open) -> None:
    visitor = console()
    cookie = next(iter(log_in(visitor).cookies.values()))
    assert "HttpOnly; SameSite=Lax" in cookie
    assert f"Max-Age={SESSION_S}; Path=/;" in cookie
    assert "Secure" not in cookie
    seen = json.loads(visitor.get("/").body)
    assert (seen["name"], seen["operates"], seen["can_log_out"]) == ("anna", True, True)
    log_in(visitor, "bob")
    assert json.loads(visitor.get("/").body)["operates"] is False


def test_wrong_passwords_are_refused_logged_and_slowed_down(
    console: Open, capfd: pytest.CaptureFixture[str]
) -> None:
    visitor = console()
    for name, password in [
        ("anna", "x"),
        ("nobody", PASSWORD),
        ("carl", PASSWORD),
        ("carl", "-"),
        ("anna", ""),
    ]:
        answer = log_in(visitor, name, password)
        assert (answer.status, dict(answer.cookies)) == (403, {})
        assert "Wrong name or password." in answer.text
    answer = log_in(visitor)
    assert answer.status == 429, "the sixth attempt of this address, although it is right"
    assert int(answer.headers["retry-after"]) <= 10
    elsewhere = Visitor(visitor.application, address="127.0.0.2")
    assert log_in(elsewhere).status == 303
    refused = [line for line in logged(capfd) if line["event"] == "action refused"]
    assert [(line["reason"], line["name"], line["from"]) for line in refused][-2:] == [
        ("wrong name or password", "anna", "127.0.0.1"),
        ("too many attempts", "anna", "127.0.0.1"),
    ]


def test_one_name_is_not_guessed_from_many_addresses(console: Open) -> None:
    visitor = console()
    found = []
    for number in range(6):
        found.append(log_in(Visitor(visitor.application, address=f"10.0.0.{number}"), password="x").status)
    assert found == [403] * 5 + [429]
    assert log_in(Visitor(visitor.application, address="10.0.0.9"), "bob").status == 303


def test_addresses_of_one_ipv6_network_are_one_address(console: Open) -> None:
    visitor = console()
    names = ["a", "b", "c", "d", "e", "f"]
    found = [
        log_in(Visitor(visitor.application, address=f"2001:db8::{number}"), name, "x").status
        for number, name in enumerate(names)
    ]
    assert found == [403] * 5 + [429]


def test_a_new_password_or_role_ends_the_sessions_of_a_user(console: Open, users: Path) -> None:
    visitor, other = console(), console()
    log_in(visitor)
    log_in(other, "bob")
    assert visitor.get("/").status == 200
    changed = {"anna": User("anna", "operate", hash_password("new")), "bob": User("bob", "read", HASH)}
    write_users(users, changed)
    assert visitor.get("/").status == 303
    assert other.get("/").status == 200
    users.chmod(0o644)
    assert other.get("/").status == 303, "a file that others can read counts for nothing"


# -- links ----------------------------------------------------------------------------------------------


def test_a_link_logs_in_once(console: Open, capfd: pytest.CaptureFixture[str]) -> None:
    visitor, url = console(), link()
    answer = visitor.get(url)
    assert follow(visitor, answer).leads_to == "http://127.0.0.1:9980/"
    seen = json.loads(visitor.get("/").body)
    assert (seen["name"], seen["operates"]) == ("eva@host", True)
    again = Visitor(visitor.application).get(url)
    assert (again.status, dict(again.cookies)) == (403, {})
    assert "has been used" in again.text
    assert [line.get("reason") for line in logged(capfd)][-1] == "link used already"


def test_a_link_is_refused_when_it_is_old_forged_or_of_another_web_process(console: Open) -> None:
    for url in (
        link(at=time.time() - 301),
        link(key=b"x" * 32),
        "/login?once=",
        "/login?once=%ff",
        "/login?once=é",
    ):
        answer = console().get(url)
        assert dict(answer.cookies) == {}, url
    visitor, url = console(), link()
    assert visitor.get(url).status == 303
    assert console(link_key=b"n" * 32).get(url).status == 403, "the next web process has another key"


# -- forged requests ------------------------------------------------------------------------------------


def test_a_form_needs_the_sessions_token_and_comes_from_a_page_of_ours(
    console: Open, capfd: pytest.CaptureFixture[str]
) -> None:
    visitor = console()
    log_in(visitor)
    token = json.loads(visitor.get("/").body)["token"]
    sent = [("do", "pause"), ("queue", "é&="), ("token", token)]
    assert json.loads(visitor.post("/do", sent).body)["form"] == [list(field) for field in sent]
    refused = [
        visitor.post("/do", sent, site="cross-site"),
        visitor.post("/do", sent, site="same-site"),
        visitor.post("/do", sent, site="none"),
        visitor.post("/do", sent[:2]),
        visitor.post("/do", [*sent[:2], ("token", "00" * 32)]),
        visitor.post("/do", [*sent[:2], ("token", "x")]),
        visitor.post("/do", sent, site=""),
        visitor.post("/do", sent, site="", origin="null"),
        visitor.post("/do", sent, site="", origin="http://evil.example"),
        visitor.post("/do", sent, site="", origin="http://127.0.0.1:9981"),
    ]
    assert [answer.status for answer in refused] == [403] * len(refused)
    lines = [line for line in logged(capfd) if line["event"] == "action refused"]
    assert len(lines) == len(refused)
    assert {(line["user"], line["role"], line["from"]) for line in lines} == {
        ("anna", "operate", "127.0.0.1")
    }
    assert visitor.post("/do", sent, site="", origin="http://127.0.0.1:9980").status == 200


def test_a_token_differs_on_each_page_and_fits_no_other_session(console: Open) -> None:
    visitor = console()
    log_in(visitor)
    tokens = {json.loads(visitor.get("/").body)["token"] for _ in range(5)}
    assert len(tokens) == 5
    other = Visitor(visitor.application)
    log_in(other, "bob")
    assert other.post("/do", [("token", tokens.pop())]).status == 403


def test_a_login_cannot_be_forged_either(console: Open) -> None:
    """Otherwise another site could log a person in as its own user, and read what they type."""
    answer = log_in(console(), site="cross-site")
    assert (answer.status, dict(answer.cookies)) == (403, {})


def test_a_form_that_is_too_long_or_too_slow_is_refused(
    console: Open, monkeypatch: pytest.MonkeyPatch
) -> None:
    visitor = console()
    log_in(visitor)
    token = json.loads(visitor.get("/").body)["token"]
    assert visitor.post("/do", [("token", token), ("task", "x" * (1 << 20))]).status == 400
    assert visitor.post("/do", [("token", token), *[("task", "x")] * 2000]).status == 400
    assert visitor.post("/login", [("name", "x" * 20_000)]).status == 400
    monkeypatch.setattr(forms, "_SLOWEST_S", 0.01)

    async def never_end() -> int:
        answer = asyncio.ensure_future(visitor.send("POST", "/do", {"sec-fetch-site": "same-origin"}, drip()))
        return (await answer).status

    def drip() -> Iterator[bytes]:
        while True:
            time.sleep(0.005)
            yield b"a"

    assert asyncio.run(never_end()) == 400


def test_logging_out_takes_a_form_too(console: Open) -> None:
    visitor = console()
    log_in(visitor)
    assert visitor.get("/logout").status == 200, "a link or picture of another site changes nothing"
    token = json.loads(visitor.get("/").body)["token"]
    assert visitor.post("/logout", [("token", token)]).leads_to.endswith("/login")
    assert visitor.get("/").status == 303


def test_a_form_of_an_earlier_session_is_explained_and_leads_back_to_its_page(console: Open) -> None:
    visitor = console()
    log_in(visitor)
    form = [("token", json.loads(visitor.get("/").body)["token"]), ("back", "queues/mail")]
    log_in(visitor)
    refused = visitor.post("/do", form)
    assert refused.status == 403
    assert "from an earlier session" in refused.text
    assert 'href="././queues/mail"' in refused.text
    visitor.cookies.clear()
    assert "Not done: the page&#39;s session has ended." in follow(visitor, visitor.post("/do", form)).text


# -- cookies --------------------------------------------------------------------------------------------


@pytest.mark.parametrize("by", ["password", "link"])
def test_a_login_whose_cookie_is_dropped_says_so_and_names_the_url(console: Open, by: str) -> None:
    visitor = console(url="https://ops.example.com/tasks")
    answer = log_in(visitor) if by == "password" else visitor.get(link())
    visitor.cookies.clear()  # as a browser does with a Secure cookie over http
    page = follow(visitor, answer).text
    assert "its cookie did not come back. Open the console at https://ops.example.com/tasks" in page


def test_cookies_that_are_forged_old_or_of_another_daemon_let_no_one_in(
    console: Open, monkeypatch: pytest.MonkeyPatch
) -> None:
    visitor, other = console(), console(key=b"o" * 32, name="other")
    log_in(visitor)
    ((name, value),) = visitor.cookies.items()
    assert next(iter(log_in(other).cookies)) != name, "browsers send cookies to all ports of a host"
    (own,) = other.cookies
    for forged in (value[:-2], f"{value}AAAA", "", "x", "é", value.swapcase()):
        assert Visitor(visitor.application, cookies={name: forged}).get("/").status == 303
    assert Visitor(other.application, cookies={own: value}).get("/").status == 303
    now = time.time
    monkeypatch.setattr(time, "time", lambda: now() + SESSION_S + 1)
    assert visitor.get("/").status == 303


# -- hosts and proxies ----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("listen", "host", "status"),
    [
        ("127.0.0.1:9980", "localhost:9980", 303),
        ("127.0.0.1:9980", "[::1]:9980", 303),
        ("127.0.0.1:9980", "OPS.example.com", 303),
        ("127.0.0.1:9980", "evil.example", 421),
        ("127.0.0.1:9980", "127.0.0.1.evil.example:9980", 421),
        ("127.0.0.1:9980", "localhost.evil.example", 421),
        ("127.0.0.1:9980", "", 421),
        ("localhost:9980", "[::1", 421),
        ("[::1]:9980", "evil.example", 421),
        ("0.0.0.0:9980", "web1:9980", 303),
    ],
)
def test_on_a_loopback_address_only_known_hosts_are_served(
    console: Open, capfd: pytest.CaptureFixture[str], listen: str, host: str, status: int
) -> None:
    visitor = console(listen=listen, url="https://ops.example.com")
    visitor.host = host
    assert visitor.get("/").status == status
    assert [line["reason"] for line in logged(capfd)] == ["unknown host"] * (status == 421)


def test_behind_https_the_cookie_is_for_the_path_of_the_url_and_never_sent_in_clear(console: Open) -> None:
    visitor = console(url="https://ops.example.com/tasks")
    visitor.host = "ops.example.com"
    assert visitor.get("/queues/a").headers["location"] == "../login?back=queues/a"
    cookie = next(iter(log_in(visitor).cookies.values()))
    assert cookie.endswith("; Path=/tasks; HttpOnly; SameSite=Lax; Secure")


def test_a_proxy_logs_users_in_and_no_one_else_can(console: Open, capfd: pytest.CaptureFixture[str]) -> None:
    visitor = console(proxy={"user_header": "X-User", "trusted": ["10.0.0.0/8"]})
    visitor.headers["x-user"] = "carl"
    assert visitor.get("/").status == 303, "127.0.0.1 is not the proxy here"
    visitor.address = "10.0.0.1"
    seen = json.loads(visitor.get("/").body)
    assert (seen["name"], seen["operates"], seen["can_log_out"]) == ("carl", True, False)
    assert visitor.post("/do", [("token", seen["token"])]).status == 200
    assert visitor.post("/do", [("token", seen["token"])], site="cross-site").status == 403
    visitor.headers["x-user"] = "dora"
    assert visitor.get("/").status == 303
    assert "dora</b>, but this console has no such user" in visitor.get("/login").text
    visitor.address = "::ffff:10.0.0.1"
    visitor.headers["x-user"] = "anna"
    assert visitor.get("/").status == 200


def test_only_a_user_with_a_session_is_offered_to_log_out(console: Open) -> None:
    behind_proxy = console(has_pages=True, proxy={"user_header": "X-User", "trusted": ["127.0.0.1"]})
    behind_proxy.headers["x-user"] = "carl"
    direct = console(has_pages=True)
    log_in(direct)
    pages = [visitor.get("/actions").text for visitor in (behind_proxy, direct)]
    assert [("Logged in as" in page, "Log out" in page) for page in pages] == [(True, False), (True, True)]


def test_guesses_through_a_proxy_are_counted_by_the_address_that_it_has_seen(
    console: Open, capfd: pytest.CaptureFixture[str]
) -> None:
    visitor = console(url="https://ops.example.com")
    found = []
    for number in range(7):
        address = "6.6.6.6" if number < 6 else "6.6.6.7"
        visitor.headers["x-forwarded-for"] = f"{number}.1.1.1, {address}"
        found.append(log_in(visitor, f"user{number}", "x").status)
    assert found == [403] * 5 + [429, 403]
    assert {line["from"] for line in logged(capfd)} == {"6.6.6.6", "6.6.6.7"}


def test_pages_allow_nothing_foreign(console: Open) -> None:
    headers = console().get("/login").headers
    assert "default-src 'none'" in headers["content-security-policy"]
    assert "frame-ancestors 'none'" in headers["content-security-policy"]
    assert (headers["cache-control"], headers["referrer-policy"]) == ("no-store", "same-origin")


def test_while_the_users_file_is_not_utf_8_its_users_have_no_access_and_the_log_says_why(
    console, users, capfd
):
    visitor, valid = console(), users.read_bytes()
    log_in(visitor)
    assert visitor.get("/").status == 200
    users.write_bytes(valid + "jürgen read -\n".encode("cp1252"))
    assert [visitor.get("/").status for _ in range(2)] == [303, 303]
    errors = [line["error"] for line in logged(capfd) if line["event"] == "cannot use http.users_file"]
    assert errors == [f"{users}:4: is not valid UTF-8; save it as UTF-8"]
    users.write_bytes(valid)
    assert visitor.get("/").status == 200


def test_a_logout_ends_the_session_of_an_earlier_path_too(console: Open) -> None:
    earlier, later = console(), console(url="http://127.0.0.1:9980/tasks")
    for visitor in (earlier, later):
        log_in(visitor)
    cookies = [f"{name}={value}" for one in (later, earlier) for name, value in one.cookies.items()]
    both = "; ".join(cookies)
    token = json.loads(later.get("/", cookie=both).text)["token"]
    assert later.post("/logout", [("token", token)], cookie=both).status == 303
    assert [later.get("/", cookie=cookie).status for cookie in cookies] == [303, 303]
