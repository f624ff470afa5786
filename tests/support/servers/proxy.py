"""A TCP relay in front of a server, which tests can make mute, slow or faulty while clients are connected."""

import contextlib
import os
import selectors
import socket
import struct
import threading
import time
from collections.abc import Callable
from typing import Literal, Self
from urllib.parse import unquote, urlsplit

import hiredis

from tests.support.waiting import LONG_S

Mode = Literal["pass", "mute", "delay", "drip", "half-open", "reset", "swallow", "refuse"]

_CHUNK = 1 << 16
_RST_ON_CLOSE = struct.pack("ii", 1, 0)


class Proxy:
    """Relays 127.0.0.1:``port`` to the server at *upstream* (``unix://`` or ``redis://``).

    The attribute ``mode`` chooses its behaviour::

        pass       relays both ways, unchanged
        mute       accepts connections, but holds back all data until the mode changes
        delay      relays requests, and delays replies by ``delay_s``
        drip       relays requests, and sends replies at one byte a second
        half-open  closes the server's side without telling the clients, and discards what they send;
                   after this mode, their next data gets a RST, as from a host that has restarted
        reset      sends a RST on old and new connections
        swallow    relays requests, which the server executes, and discards the replies
        refuse     closes old connections, and refuses new ones

    ``mode`` may be set at any time, and is in force when the assignment returns. One thread serves all
    connections. `lose_reply` cuts one connection just before a chosen reply, and `cut_after` cuts one after a
    number of commands.
    """

    def __init__(self, upstream: str, mode: Mode = "pass") -> None:
        self.upstream = upstream
        self.delay_s = 0.1
        self._mode: Mode = mode
        self._wanted: Mode = mode
        self._connections: list[_Connection] = []
        self._selector = selectors.DefaultSelector()
        self._wake_r, self._wake_w = os.pipe()
        self._selector.register(self._wake_r, selectors.EVENT_READ)
        self._changed = threading.Condition()
        self._closing = False
        self._listener: socket.socket | None = None
        self._reserved = _bound(0)  # or another process could be given the port in the mode `refuse`
        self.port: int = self._reserved.getsockname()[1]
        self.accepted = 0
        self.swallowed = 0
        """The number of reply bytes that the mode ``swallow`` has discarded."""
        self.lost = 0
        """The number of replies that `lose_reply` has discarded."""
        self._loses: Callable[[], object] | None = None
        self._commands_left = 0
        self._then: Mode = "pass"
        self._listen()
        self._thread = threading.Thread(target=self._run, name="proxy", daemon=True)
        self._thread.start()
        self.mode = mode

    @property
    def url(self) -> str:
        """The ``redis://`` URL of the relay."""
        return self.url_of(db=0)

    def url_of(self, *, db: int) -> str:
        """The URL of one database behind the relay."""
        return f"redis://127.0.0.1:{self.port}/{db}"

    @property
    def mode(self) -> Mode:
        return self._mode

    @mode.setter
    def mode(self, mode: Mode) -> None:
        with self._changed:
            self._wanted = mode
            self._wake()
            assert self._changed.wait_for(lambda: self._mode == mode, timeout=LONG_S), "the relay hangs"

    def forget_connections(self) -> None:
        """Leaves the present connections half-open for ever, without a RST. New ones are not affected."""
        for connection in list(self._connections):
            connection.is_forgotten = True
        self._wake()

    def lose_reply(self, when: Callable[[], object]) -> None:
        """Cuts a connection once, instead of relaying the first reply for which ``when()`` is true.

        ``when`` is called after the server has executed the request, and before the client gets the reply.
        This works in the mode ``pass``.
        """
        self._loses = when

    def cut_after(self, count: int, then: Mode = "pass") -> None:
        """Cuts a connection once, as soon as ``count`` more commands have reached the server.

        Later commands on that connection are discarded, and so are the replies that are on their way. The
        relay then enters the mode ``then``. With ``refuse``, the client cannot resend its commands.
        """
        self._commands_left, self._then = count, then

    @property
    def has_cut(self) -> bool:
        """Whether the cut that `cut_after` has requested has happened."""
        return self._commands_left == 0

    def _is_last(self) -> bool:
        """Counts a command, and returns whether `cut_after` wants the connection cut after it."""
        if not self._commands_left:
            return False
        self._commands_left -= 1
        if self._commands_left:
            return False
        self._wanted = self._then
        return True

    def _is_lost(self) -> bool:
        if self._loses is None or not self._loses():
            return False
        self._loses = None
        self.lost += 1
        return True

    def close(self) -> None:
        """Closes every connection and ends the thread."""
        self._closing = True
        self._wake()
        self._thread.join(LONG_S)
        for descriptor in (self._wake_r, self._wake_w):
            os.close(descriptor)
        self._selector.close()
        self._reserved.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def _wake(self) -> None:
        os.write(self._wake_w, b"!")

    def _run(self) -> None:
        while not self._closing:
            self._enter_mode()
            ready = {key.fd for key, _ in self._selector.select(self._relay_all())}
            if self._wake_r in ready:
                os.read(self._wake_r, 512)
            if self._listener is not None and self._listener.fileno() in ready:
                self._accept()
        for connection in self._connections:
            connection.close()
        self._unlisten()

    def _enter_mode(self) -> None:
        with self._changed:
            if self._wanted in ("reset", "refuse"):
                for connection in self._connections:
                    connection.close(reset=self._wanted == "reset")
                self._connections.clear()
            if self._wanted == "refuse":
                self._unlisten()
            elif self._listener is None:
                self._listen()
            self._mode = self._wanted
            self._changed.notify_all()

    def _listen(self) -> None:
        self._listener = _bound(self.port)
        self._listener.listen(128)
        self._listener.setblocking(False)
        self._selector.register(self._listener, selectors.EVENT_READ)

    def _unlisten(self) -> None:
        if self._listener is not None:
            self._selector.unregister(self._listener)
            self._listener.close()
            self._listener = None

    def _accept(self) -> None:
        assert self._listener is not None
        with contextlib.suppress(BlockingIOError):
            client, _ = self._listener.accept()
            self.accepted += 1
            if self._mode == "reset":
                client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RST_ON_CLOSE)
                client.close()
                return
            try:
                server = _connect(self.upstream)
            except OSError:  # the server is down: so is its relay
                client.close()
                return
            self._connections.append(_Connection(client, server, self._selector, self))

    def _relay_all(self) -> float | None:
        """Relays the available data, and returns how long the loop may sleep; None for no limit."""
        sleep_s: float | None = None
        for connection in list(self._connections):
            try:
                wait_s = connection.relay(self._mode)
            except OSError:
                connection.close()
                self._connections.remove(connection)
                continue
            if wait_s is not None:
                sleep_s = wait_s if sleep_s is None else min(sleep_s, wait_s)
        return sleep_s


class _Connection:
    def __init__(
        self,
        client: socket.socket,
        server: socket.socket,
        selector: selectors.BaseSelector,
        proxy: Proxy,
    ) -> None:
        self._proxy = proxy
        self._client = client
        self._server = server
        self._selector = selector
        self._to_server = bytearray()
        self._to_client = bytearray()
        self._next_drip = 0.0
        self._due: float | None = None
        self._parser: hiredis.Reader | None = None
        self._is_half_open = False
        self.is_forgotten = False
        for end in (client, server):
            end.setblocking(False)

    def relay(self, mode: Mode) -> float | None:
        wait_s: float | None = None
        if self.is_forgotten:
            mode = "half-open"
        if mode == "half-open" or self._is_half_open:
            self._lose(mode)
        elif mode != "mute":
            requests = bytearray()
            if len(self._to_server) < 16 * _CHUNK:
                _read(self._client, requests)
            self._to_server += self._cut(requests) if self._parser or self._proxy._commands_left else requests
            _write(self._server, self._to_server)
            waiting = len(self._to_client)
            _read(self._server, self._to_client)
            if mode == "swallow":
                self._proxy.swallowed += len(self._to_client)
                self._to_client.clear()
            elif mode == "drip":
                wait_s = self._drip()
            elif mode == "delay":
                wait_s = self._delay()
            else:
                if len(self._to_client) > waiting and self._proxy._is_lost():
                    raise ConnectionResetError("cut as it was told")
                _write(self._client, self._to_client)
        self._watch(mode)
        return wait_s

    def close(self, *, reset: bool = False) -> None:
        if reset:
            with contextlib.suppress(OSError):
                self._client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RST_ON_CLOSE)
        self._close_end(self._client)
        self._close_end(self._server)

    def _close_end(self, end: socket.socket) -> None:
        with contextlib.suppress(KeyError, ValueError):
            self._selector.unregister(end)
        end.close()

    def _lose(self, mode: Mode) -> None:
        if not self._is_half_open:
            self._is_half_open = True
            self._close_end(self._server)
        _read(self._client, self._to_server)
        if self._to_server and mode != "half-open":
            raise ConnectionResetError("unknown to a host that has restarted")
        self._to_server.clear()

    def _cut(self, requests: bytearray) -> bytes:
        """Returns the complete commands in these bytes, or cuts the connection if `cut_after` is due."""
        self._parser = self._parser or hiredis.Reader()
        self._parser.feed(bytes(requests))
        passed = b""
        while (words := self._parser.gets()) is not False:
            passed += hiredis.pack_command(tuple(words))
            if self._proxy._is_last():
                self._finish(passed)
        return passed

    def _finish(self, last: bytes) -> None:
        """Sends the last commands, waits until the server has executed them, and ends the connection."""
        self._server.settimeout(5)
        self._server.sendall(last)
        self._server.shutdown(socket.SHUT_WR)
        while self._server.recv(_CHUNK):
            pass
        raise ConnectionResetError("cut as it was told")

    def _delay(self) -> float | None:
        now = time.monotonic()
        if self._due is not None and now >= self._due:
            _write(self._client, self._to_client)
            self._due = None
        if not self._to_client:
            return None
        if self._due is None:
            self._due = now + self._proxy.delay_s
        return max(self._due - now, 0.001)

    def _drip(self) -> float | None:
        if not self._to_client:
            return None
        now = time.monotonic()
        if now >= self._next_drip:
            first = self._to_client[:1]
            _write(self._client, first)
            if not first:
                del self._to_client[:1]
            self._next_drip = now + 1.0
        return max(self._next_drip - now, 0.01)

    def _watch(self, mode: Mode) -> None:
        is_late = mode in ("drip", "delay")
        for end, waiting in ((self._client, self._to_client), (self._server, self._to_server)):
            if end.fileno() < 0:
                continue
            events = 0
            if mode != "mute":
                if len(waiting) < 16 * _CHUNK:  # a slow reader on this end must not fill our memory
                    events |= selectors.EVENT_READ
                if waiting and not (is_late and end is self._client):
                    events |= selectors.EVENT_WRITE
            known = self._selector.get_map().get(end.fileno())
            if known is None and events:
                self._selector.register(end, events)
            elif known is not None and not events:
                self._selector.unregister(end)
            elif known is not None and known.events != events:
                self._selector.modify(end, events)


def _bound(port: int) -> socket.socket:
    end = socket.socket()
    end.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    end.bind(("127.0.0.1", port))
    return end


def _connect(url: str) -> socket.socket:
    parts = urlsplit(url)
    if parts.scheme == "unix":
        end = socket.socket(socket.AF_UNIX)
        end.settimeout(5)
        try:
            end.connect(unquote(parts.path))
        except OSError:
            end.close()
            raise
        return end
    return socket.create_connection((parts.hostname or "127.0.0.1", parts.port or 0), timeout=LONG_S)


def _read(end: socket.socket, into: bytearray) -> None:
    if len(into) >= 16 * _CHUNK:
        return
    try:
        data = end.recv(_CHUNK)
    except BlockingIOError:
        return
    if not data:
        raise ConnectionResetError("closed by the other end")
    into += data


def _write(end: socket.socket, out: bytearray) -> None:
    if out:
        with contextlib.suppress(BlockingIOError):
            del out[: end.send(out)]
