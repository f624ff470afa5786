"""Test servers with TLS: built into the server, or in a proxy like a provider's load balancer."""

import contextlib
import socket
import ssl
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Self
from urllib.parse import unquote, urlsplit

from chronosd.broker.embedded.server import EmbeddedServer
from tests.support.paths import DATA
from tests.support.servers.ports import free_ports
from tests.support.servers.server_binaries import server_binary
from tests.support.waiting import LONG_S

FILES = DATA / "tls"
CERTIFICATE, KEY = FILES / "server.pem", FILES / "server.key"
"""A self-signed certificate for localhost, and its key. It is valid for a century; only tests trust it."""


@contextlib.contextmanager
def tls_server(directory: Path) -> Iterator[tuple[EmbeddedServer, str]]:
    """Runs a server with built-in TLS, and yields the server and a URL that trusts its certificate.

    It downloads Valkey, because the default server has no TLS support.
    """
    (port,) = free_ports(1)
    options = ["--bind", "127.0.0.1", "--tls-port", str(port), "--tls-auth-clients", "no"]
    options += ["--tls-cert-file", str(CERTIFICATE), "--tls-key-file", str(KEY), "--appendonly", "no"]
    with EmbeddedServer(directory, binary=server_binary("valkey-9.1"), extra_args=options) as server:
        yield server, f"rediss://localhost:{port}?ssl_ca_certs={CERTIFICATE}"


@contextlib.contextmanager
def proxy_without_server(address: str = "127.0.0.1", port: int = 0) -> Iterator[int]:
    """Yields the port of a listener that closes every connection, like a proxy whose server is down."""

    def close_all() -> None:
        with contextlib.suppress(OSError):
            while True:
                listener.accept()[0].close()

    with socket.create_server((address, port)) as listener:
        thread = threading.Thread(target=close_all)
        thread.start()
        try:
            yield listener.getsockname()[1]
        finally:
            listener.shutdown(socket.SHUT_RDWR)
            thread.join(LONG_S)


class TlsEnd:
    """Relays TLS connections at ``localhost:port`` to the unix socket of *upstream*.

    With ``for_members``, it accepts only clients that present `CERTIFICATE`.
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
        for connection in list(self._open):
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)
        for thread in self._threads:
            thread.join(LONG_S)
        for connection in self._open:
            connection.close()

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
