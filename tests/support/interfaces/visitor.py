"""A browser without a network: sends requests to an ASGI application, and keeps its cookies."""

import asyncio
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, field
from http.cookies import SimpleCookie
from typing import Any
from urllib.parse import urlencode, urljoin, urlsplit

Application = Callable[..., Awaitable[None]]


@dataclass(frozen=True)
class Answer:
    status: int
    headers: Mapping[str, str]
    body: bytes
    cookies: Mapping[str, str]
    """The ``Set-Cookie`` headers by name."""
    url: str
    """The URL of the request."""

    @property
    def text(self) -> str:
        return self.body.decode()

    @property
    def leads_to(self) -> str:
        """The absolute URL to which this response redirects."""
        return urljoin(self.url, self.headers["location"])

    @property
    def token(self) -> str:
        """The CSRF token in the page's forms."""
        found = re.search(r'name="token" value="([^"]+)"', self.text)
        assert found, self.text
        return found[1]


@dataclass
class Visitor:
    """A simulated browser for an ASGI application, with its own cookies.

    A POST appears to come from a page of the console, unless ``site`` gives another ``Sec-Fetch-Site``.
    """

    application: Application
    host: str = "127.0.0.1:9980"
    address: str | None = "127.0.0.1"
    headers: dict[str, str] = field(default_factory=dict)
    cookies: dict[str, str] = field(default_factory=dict)

    def get(self, path: str, **headers: str) -> Answer:
        return self.ask("GET", path, (), headers)

    def post(
        self, path: str, form: Iterable[tuple[str, str]], site: str = "same-origin", **headers: str
    ) -> Answer:
        return self.ask("POST", path, form, {"sec-fetch-site": site, **headers})

    def ask(
        self, method: str, path: str, form: Iterable[tuple[str, str]], headers: Mapping[str, str]
    ) -> Answer:
        body = urlencode(list(form)).encode()
        return asyncio.run(self.send(method, path, headers, [body]))

    async def send(self, method: str, path: str, headers: Mapping[str, str], body: Iterable[bytes]) -> Answer:
        """Sends a request; the parts of its body come one after the other."""
        sent: list[Any] = []
        parts = _parts(body)

        async def receive() -> Any:
            return await anext(parts, {"type": "http.disconnect"})

        async def send(message: Any) -> None:
            sent.append(message)

        cookies = "; ".join(f"{name}={value}" for name, value in self.cookies.items())
        named = {"host": self.host, "cookie": cookies, **self.headers, **headers}
        url = urlsplit(path)
        scope = {
            "type": "http",
            "asgi": {"version": "3.0"},
            "http_version": "1.1",
            "method": method,
            "scheme": "http",
            "path": url.path,
            "raw_path": url.path.encode(),
            "query_string": url.query.encode(),
            "root_path": "",
            "client": None if self.address is None else (self.address, 5000),
            "headers": [
                (name.replace("_", "-").encode(), value.encode()) for name, value in named.items() if value
            ],
        }
        await self.application(scope, receive, send)
        start, *bodies = sent
        given = [(name.decode(), value.decode()) for name, value in start["headers"]]
        received = {value.partition("=")[0]: value for name, value in given if name == "set-cookie"}
        self._keep(received)
        content = b"".join(message.get("body", b"") for message in bodies)
        return Answer(start["status"], dict(given), content, received, f"http://{self.host}{path}")

    def _keep(self, received: Mapping[str, str]) -> None:
        for name, value in received.items():
            cookie = SimpleCookie(value)[name]
            if cookie["max-age"] == "0":
                self.cookies.pop(name, None)
            else:
                self.cookies[name] = cookie.value


async def _parts(body: Iterable[bytes]) -> AsyncIterator[Any]:
    for part in body:
        await asyncio.sleep(0)
        yield {"type": "http.request", "body": part, "more_body": True}
    yield {"type": "http.request", "body": b"", "more_body": False}
