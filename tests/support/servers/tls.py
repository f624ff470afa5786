"""A TLS end before a server: what a provider's load balancer does."""

from __future__ import annotations

import contextlib
import socket
import ssl
import threading
from typing import Self
from urllib.parse import unquote, urlsplit

from tests.support.paths import DATA
from tests.support.waiting import LONG_S

FILES = DATA / "tls"
CERTIFICATE, KEY = FILES / "server.pem", FILES / "server.key"
"""For localhost, signed by itself, valid for a century; only tests trust it."""


class TlsEnd:
    """Relays TLS connections at ``localhost:port`` to the unix socket of *upstream*.

    With ``for_members`` only those of clients that present `CERTIFICATE`.
    """

    def __init__(self, upstream: str, *, for_members: bool = False) -> None:
        self._path = unquote(urlsplit(upstream).path)
        self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._context.load_cert_chain(CERTIFICATE, KEY)
        if for_members:
            self._context.verify_mode = ssl.CERT_REQUIRED
            self._context.load_verify_locations(CERTIFICATE)
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listener.getsockname()[1]
        self._open: list[socket.socket] = [self._listener]
        self._threads = [threading.Thread(target=self._accept)]
        self._threads[0].start()

    def url(self, query: str = "", host: str = "localhost") -> str:
        return f"rediss://{host}:{self.port}/7?{query}"

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        for one in list(self._open):
            with contextlib.suppress(OSError):
                one.shutdown(socket.SHUT_RDWR)
        for thread in self._threads:
            thread.join(LONG_S)
        for one in self._open:
            one.close()

    def _accept(self) -> None:
        while True:
            try:
                raw, _ = self._listener.accept()
            except OSError:
                return
            try:
                client = self._context.wrap_socket(raw, server_side=True)
            except OSError:  # a client that does not trust us, or is gone
                raw.close()
                continue
            server = socket.socket(socket.AF_UNIX)
            server.connect(self._path)
            self._open += (client, server)
            for source, sink in ((client, server), (server, client)):
                thread = threading.Thread(target=_pump, args=(source, sink))
                self._threads.append(thread)
                thread.start()


def _pump(source: socket.socket, sink: socket.socket) -> None:
    with contextlib.suppress(OSError):
        while data := source.recv(65536):
            sink.sendall(data)
    with contextlib.suppress(OSError):
        sink.shutdown(socket.SHUT_RDWR)
