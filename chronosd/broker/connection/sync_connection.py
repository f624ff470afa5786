"""One connection to Redis for blocking callers. redis-py opens it, logs in, and carries the traffic."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

import hiredis

from chronosd.broker.connection.addresses import Address, look_up
from chronosd.broker.connection.credentials import Login
from chronosd.broker.connection.replies import check_greeting
from chronosd.broker.connection.target import Target, greeting
from chronosd.broker.connection.tls import is_name_mismatch
from chronosd.config.paths import socket_address
from chronosd.errors import BrokerRefused


class Deadline:
    """The monotonic instant ``at`` which the current call has to be over."""

    at = float("inf")

    def left_s(self) -> float:
        """Seconds until then, at most a day. Raises TimeoutError if it has passed."""
        left = self.at - time.monotonic()
        if left <= 0:
            raise TimeoutError("timed out")
        return min(left, 86_400.0)


class SyncConnection:
    """Bytes out, replies in order. Not connected before :meth:`connect`; close it after any error.

    Args:
        server: host and port, if not those of the target.
        address: a numeric address to use instead of looking the host up; TLS still checks the host's name.
        client_name: empty for a connection to a sentinel, which is not greeted.

    Raises: OSError; TimeoutError, which is one, at the deadline.
    """

    __slots__ = ("_address", "_client_name", "_redis", "_target", "deadline", "server")

    def __init__(
        self, target: Target, server: Address | None = None, *, address: str = "", client_name: str = ""
    ) -> None:
        self.deadline = Deadline()
        self.server = server or (target.host, target.port)
        self._target = target
        self._address = address
        self._client_name = client_name
        self._redis: Any = None

    def connect(self) -> None:
        """Connects and logs in, unless it has. Raises BrokerError as well, if the login is refused."""
        if self._redis is not None:
            return
        self._log_in(self._target.credentials.get(self.deadline.left_s()))
        if self._client_name:
            commands = greeting(self._target, self._client_name)
            self.send(b"".join([hiredis.pack_command(words) for words in commands]))
            for words in commands:
                check_greeting(words, self.receive())

    def send(self, packed: bytes) -> None:
        """Writes all of it."""
        self._redis.send(packed)

    def receive(self) -> Any:
        """The next reply; an error of the server is returned as an exception, not raised."""
        return self._redis.receive()

    def has_reply(self, timeout_s: float) -> bool:
        """Whether anything arrives within this time."""
        return bool(self._redis.has_reply(min(timeout_s, self.deadline.left_s())))

    def is_closed(self) -> bool:
        """Whether the server has sent anything unasked, which mostly is the end of the connection.

        Ask before a write: writing to a closed connection succeeds, and then a resend may run a command
        twice.
        """
        try:
            return self._redis is None or self._redis.has_reply(0)
        except OSError:
            return True

    def nonblocking_socket(self) -> Any:
        """The socket, for a caller that from now on reads and writes it directly."""
        self._socket.setblocking(False)
        return self._socket

    def close(self) -> None:
        """Disconnects. In a forked child it only closes the descriptor: the connection is the parent's."""
        connection, self._redis = self._redis, None
        if connection is not None:
            connection.disconnect()

    def __del__(self) -> None:
        if self._redis is not None:  # a client that was never closed ends without a ResourceWarning
            self._socket.close()

    @property
    def _socket(self) -> Any:
        return self._redis.socket

    def _log_in(self, login: Login) -> None:
        try:
            self._redis = self._open_unix(login) if self._target.path else self._open_tcp(login)
        except BrokerRefused as refusal:
            if (other := login.stripped(refusal)) is None:
                self._target.credentials.forget()
                raise
            self._log_in(other)

    def _open_unix(self, login: Login) -> Any:
        from chronosd.broker.connection.redis_py import UnixConnection

        target, left_s = self._target, self.deadline.left_s
        with socket_address(Path(target.path)) as path:
            connection = UnixConnection(
                login, left_s, path=path, db=target.db, socket_connect_timeout=left_s()
            )
            connection.open()
        return connection

    def _open_tcp(self, login: Login) -> Any:
        from chronosd.broker.connection.redis_py import TcpConnection

        target, deadline, (host, port) = self._target, self.deadline, self.server
        addresses = [self._address] if self._address else list(look_up(host, port, deadline.left_s()))
        names = target.certificate_names(host)
        while True:
            # a silent address leaves the others their share of the time
            share_s = min(deadline.left_s() / len(addresses), target.connect_timeout_s)
            connection = TcpConnection(
                login,
                deadline.left_s,
                target.ssl_context(),
                names[0],
                host=addresses[0],
                port=port,
                db=target.db,
                socket_connect_timeout=share_s,
                socket_keepalive=bool(target.keepalive),
                socket_keepalive_options=target.keepalive,
            )
            try:
                connection.open()
                return connection
            except OSError as error:
                (names if is_name_mismatch(error) and names[1:] else addresses).pop(0)
                if not addresses:
                    raise
