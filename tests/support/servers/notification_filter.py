"""A proxy that accepts CLIENT TRACKING, and can withhold the notifications."""

import contextlib
import re
import socket
import threading
from typing import Self
from urllib.parse import unquote, urlsplit

from tests.support.waiting import LONG_S

_NOTIFICATION = re.compile(rb">2\r\n\$10\r\ninvalidate\r\n\*1\r\n\$\d+\r\n[^\r]*\r\n")


class NotificationFilter:
    """Relays 127.0.0.1:``port`` to the unix socket of *upstream*."""

    def __init__(self, upstream: str, *, is_dropping: bool = True) -> None:
        self.is_dropping = is_dropping
        self.dropped: list[bytes] = []
        self._path = unquote(urlsplit(upstream).path)
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listener.getsockname()[1]
        self.url = f"redis://127.0.0.1:{self.port}/0"
        self._open: list[socket.socket] = []
        self._pumps: list[threading.Thread] = []
        self._acceptor = threading.Thread(target=self._accept)
        self._acceptor.start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._acceptor.join(LONG_S)
        for end in self._open:
            with contextlib.suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)
        for pump in self._pumps:
            pump.join(LONG_S)
        for end in (self._listener, *self._open):
            end.close()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                server = socket.socket(socket.AF_UNIX)
                self._open += (client, server)
                server.connect(self._path)
                for ends in ((client, server), (server, client)):
                    self._pumps.append(threading.Thread(target=self._pump, args=ends))
                    self._pumps[-1].start()

    def _pump(self, source: socket.socket, sink: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 20):
                if self.is_dropping:
                    self.dropped += _NOTIFICATION.findall(data)
                    data = _NOTIFICATION.sub(b"", data)
                sink.sendall(data)
        with contextlib.suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)
