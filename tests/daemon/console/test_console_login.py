"""Logins to the console of a real daemon, by the command and by password; and what is refused."""

import json
import os
import re
import signal
import ssl
import time
import urllib.error
import urllib.request
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPResponse
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from urllib.parse import urlencode

import httpx

from chronosd import Inspector
from chronosd.config.users import User, hash_password, read_session_key, read_users, write_users
from chronosd.web.console.sessions import sign, verify
from tests.support.daemons.daemon import Daemon, MakeDaemon
from tests.support.interfaces.scrape import address, get
from tests.support.processes import wait_gone
from tests.support.servers.tls import CERTIFICATE, TlsEnd
from tests.support.waiting import LONG_S, wait_until

CONSOLE: dict[str, Any] = {"listen": "127.0.0.1:0", "console": True}
ROLES = {"bob": "read", "anna": "operate"}


class Browser:
    """Keeps cookies and follows no redirects."""

    def __init__(self) -> None:
        self.cookies: dict[str, str] = {}
        self.text = ""

    def ask(
        self, url: str, form: Mapping[str, str] | None = None, **headers: str
    ) -> HTTPResponse | urllib.error.HTTPError:
        data = None if form is None else urlencode(form).encode()
        cookies = "; ".join(f"{name}={value}" for name, value in self.cookies.items())
        sent = {"Cookie": cookies, "Sec-Fetch-Site": "same-origin", **headers}
        try:
            opener = urllib.request.build_opener(_Stay)
            answer: HTTPResponse | urllib.error.HTTPError = opener.open(
                urllib.request.Request(url, data, sent), timeout=LONG_S
            )
        except urllib.error.HTTPError as error:
            answer = error
        with answer:
            self.text = answer.read().decode()
        for cookie in answer.headers.get_all("set-cookie", []):
            name, _, value = cookie.partition(";")[0].partition("=")
            self.cookies[name] = value
        return answer

    def read(self, url: str) -> str:
        self.ask(url)
        return self.text

    def status(self, url: str) -> int | None:
        return self.ask(url).status


class _Stay(urllib.request.HTTPRedirectHandler):
    def redirect_request(self, *_: Any, **__: Any) -> None:
        return None


def link(one: Daemon) -> str:
    """What ``chronosd console`` prints."""
    done = one.run_command("console", "-c", str(one.config_path))
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout.strip()


def refusals(one: Daemon) -> list[str]:
    return [record["reason"] for record in one.log_records("action refused")]


def test_a_link_works_once_also_if_the_web_process_was_replaced_meanwhile(daemon: MakeDaemon) -> None:
    one = daemon(http=CONSOLE).start()
    browser, other = Browser(), Browser()
    used, unused = link(one), link(one)
    base = used.partition("login?")[0]
    assert base == f"http://{address(one)}/"
    assert browser.status(base) == 303
    assert browser.status(used) == 303
    assert browser.status(base) == 200
    assert other.status(used) == 403
    assert other.status(base) == 303

    (web,) = one.children("web")
    os.kill(web.pid, signal.SIGKILL)
    wait_gone([web.pid])
    wait_until(lambda: one.children("web"), what="another web process")
    assert get(address(one), "/livez")[0] == 200
    assert [other.status(url) for url in (used, unused)] == [403, 403]
    assert browser.status(base) == 200, "the session outlives the web process"
    assert refusals(one) == ["link used already", "link not valid", "link not valid"]

    one.write_config({"http": {**CONSOLE, "listen": "localhost:0"}})
    assert one.ask("reload", wait=True)["ok"]
    wait_until(lambda: f"http://{address(one)}/" != base, what="the new address")
    assert browser.status(f"http://{address(one)}/") == 200, "and a reload"
    assert one.stop() == 0


def test_after_a_logout_a_copy_of_the_cookie_opens_nothing_on_any_daemon_or_after_a_reload(
    daemon: MakeDaemon, shared_url: str, tmp_path: Path
) -> None:
    http = shared_key(tmp_path)
    first, second = (daemon(redis_url=shared_url, http=http).start() for _ in range(2))
    browser, copy, other = Browser(), Browser(), Browser()
    assert [one.status(link(first)) for one in (browser, other)] == [303, 303]
    copy.cookies = dict(browser.cookies)

    def statuses(visitor: Browser) -> list[int | None]:
        return [visitor.status(f"http://{address(one)}/actions") for one in (first, second)]

    assert statuses(copy) == [200, 200]
    token = re.search(r'name="token" value="(\w+)"', copy.text)
    assert token
    assert browser.ask(f"http://{address(first)}/logout", {"token": token[1]}).status == 303
    assert statuses(copy) == [303, 303]
    copy.ask(f"http://{address(second)}/do", {"do": "pause", "queue": "default", "token": token[1]})
    assert (refusals(second), second.log_records("action")) == (["not logged in"], [])

    (web,) = first.children("web")
    first.write_config({"http": {**http, "listen": "localhost:0"}})
    assert first.ask("reload", wait=True)["ok"]
    wait_gone([web.pid])
    assert (statuses(copy), statuses(other)) == ([303, 303], [200, 200])


def shared_key(directory: Path) -> dict[str, Any]:
    """Returns the key ``http`` for daemons that accept each other's sessions."""
    key = directory / "key"
    key.touch(0o600)
    key.write_text("k" * 32)
    return {**CONSOLE, "session_key_file": str(key)}


def token_in(page: str) -> str:
    return re.findall(r'name="token" value="(\w+)"', page)[0]


def test_two_daemons_perform_a_form_once_and_refuse_its_session_after_twelve_hours(
    daemon: MakeDaemon, inspector: Inspector, tmp_path: Path
) -> None:
    daemons = [daemon(http=shared_key(tmp_path)).start() for _ in range(2)]
    bases = [f"http://{address(one)}/" for one in daemons]
    browser, began = Browser(), int(time.time())
    browser.ask(link(daemons[0]))
    ((name, cookie),) = browser.cookies.items()
    form = {"do": "pause", "queue": "default", "token": token_in(browser.read(bases[0]))}
    with ThreadPoolExecutor(2) as threads:
        answers = list(threads.map(lambda base: browser.ask(f"{base}do", form), bases))
    assert [answer.status for answer in answers] == [303, 303]
    assert sum(len(one.log_records("action")) for one in daemons) == 1
    assert inspector.resume("default")

    key = read_session_key(str(tmp_path / "key"))
    purpose, user, until, *rest = verify(key, cookie)
    assert began <= until - 12 * 3600 <= time.time()
    for age_h, status in ((11, 200), (12, 303)):  # the cookie of a login that many hours ago
        browser.cookies = {name: sign(key, purpose, user, until - age_h * 3600, *rest)}
        assert [browser.status(f"{base}actions") for base in bases] == [status, status]
    browser.ask(f"{bases[1]}do", {**form, "back": "actions"})
    assert (refusals(daemons[1]), inspector.paused_queues()) == (["not logged in"], ())


def test_behind_tls_a_login_and_a_form_work_with_secure_cookies(
    daemon: MakeDaemon, inspector: Inspector
) -> None:
    with TemporaryDirectory() as short, TlsEnd(f"unix://{short}/web") as proxy:
        url = f"https://localhost:{proxy.port}"
        one = daemon(http={"listen": f"unix:{short}/web", "console": True, "url": url}).start()
        trust = ssl.create_default_context(cafile=CERTIFICATE)
        with httpx.Client(base_url=url, verify=trust, follow_redirects=True, timeout=LONG_S) as browser:
            form = {"do": "pause", "queue": "default", "token": token_in(browser.get(link(one)).text)}
            answer = browser.post("/do", data=form, headers={"origin": url})
            assert "Queue default is paused" in answer.text
            assert "; Secure" in answer.history[0].headers["set-cookie"]
            assert [cookie.secure for cookie in browser.cookies.jar] == [True]
            assert "cookie" not in browser.build_request("GET", url.replace("https", "http")).headers
        assert (inspector.paused_queues(), one.stop()) == (("default",), 0)


def test_users_are_added_changed_and_removed_while_the_daemon_runs(daemon: MakeDaemon) -> None:
    one = daemon(http={**CONSOLE, "users_file": "users"})
    file = ["-c", str(one.config_path)]
    path = one.directory / "users"
    assert one.run_command("console", "add-user", "carl", "--proxy", *file).returncode == 0
    one.start()
    base, browser = f"http://{address(one)}/", Browser()

    def log_in(password: str) -> int | None:
        return browser.ask(f"{base}login", {"name": "anna", "password": password}).status

    assert log_in("correct horse") == 403
    anna = User("anna", "operate", hash_password("correct horse"))
    write_users(path, read_users(path)[0] | {"anna": anna})
    assert log_in("correct horse") == 303
    assert browser.status(base) == 200
    assert one.run_command("console", "remove-user", "anna", *file).returncode == 0
    assert browser.status(base) == 303
    listed = one.run_command("console", "users", *file).stdout.splitlines()
    assert [line.split() for line in listed] == [["NAME", "ROLE", "LOGIN"], ["carl", "read", "proxy"]]
    assert refusals(one) == ["wrong name or password"]

    path.chmod(0o644)
    answer = one.ask("reload", wait=True)
    assert not answer["ok"]
    assert f"other users can read {path}" in answer["error"]


def test_readers_other_sites_and_unknown_hosts_change_nothing(daemon: MakeDaemon) -> None:
    one = daemon(http={**CONSOLE, "users_file": "users"})
    users = [User(name, role, hash_password("correct horse")) for name, role in ROLES.items()]
    write_users(one.directory / "users", {user.name: user for user in users})
    one.start()
    base, statuses = f"http://{address(one)}/", []
    for name in ROLES:
        browser = Browser()
        assert browser.ask(f"{base}login", {"name": name, "password": "correct horse"}).status == 303
        token = re.search(r'name="token" value="(\w+)"', browser.read(base))
        assert token
        pause = {"do": "pause", "queue": "default", "token": token[1]}
        statuses += [
            browser.ask(f"{base}do", pause, **{"Sec-Fetch-Site": "cross-site"}).status,
            browser.ask(f"{base}do", pause, Host="evil.example").status,
            browser.ask(f"{base}do", {**pause, "token": "00" * 32}).status,
            browser.ask(f"{base}do", pause).status,
        ]
    assert statuses == [403, 421, 403, 403, 403, 421, 403, 303]
    assert len(refusals(one)) == 5
    (done,) = one.log_records("action")
    assert (done["user"], done["do"], done["queue"], done["from"]) == (
        "anna",
        "pause",
        "default",
        "127.0.0.1",
    )
    listed = one.run_command("actions", "--json", "-c", str(one.config_path)).stdout
    assert [(action["user"], action["source"]) for action in json.loads(listed)] == [("anna", "console")]


def test_without_a_console_one_line_says_what_to_change(daemon: MakeDaemon) -> None:
    one = daemon().start()
    place = one.directory / "web.sock"

    def advice(http: dict[str, Any] | None) -> str:
        if http is not None:
            one.write_config({"http": http})
            assert one.ask("reload", wait=True)["ok"]
        done = one.run_command("console", "-c", str(one.config_path))
        assert (done.returncode, done.stdout) == (1, "")
        assert done.stderr.startswith("chronosd: the console ")
        return done.stderr.rstrip()

    assert advice(None).endswith(
        ' is disabled; to enable it, add http: {listen: "127.0.0.1:0", console: true}'
    )
    assert advice({"listen": "127.0.0.1:0"}).endswith(
        " is disabled; to enable it, add console: true under http"
    )
    assert advice({**CONSOLE, "listen": "unix:web.sock"}).endswith("; set http.url to its public URL")
    assert place.is_socket()
    assert one.stop() == 0
    assert not place.exists()


def test_without_a_daemon_one_line_says_so(daemon: MakeDaemon) -> None:
    one = daemon(http=CONSOLE)
    done = one.run_command("console", "-c", str(one.config_path))
    assert done.returncode == 1
    assert done.stderr.startswith("chronosd: no running daemon found")
    assert done.stderr.count("\n") == 1
