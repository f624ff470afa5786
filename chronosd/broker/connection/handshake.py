"""TLS handshakes that the other side closes, which is how a full server rejects a client.

Without TLS the server gives its reason, and callers retry until their timeout. A closed handshake has no
reason, and a proxy without a server closes it too. So callers retry only briefly; after that they fail at
once and look for the server again, as after a refused connection.
"""

from __future__ import annotations

import ssl
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from time import monotonic

from chronosd.broker.connection.tls import is_untrusted

FULL_SERVER_S = 2.0
"""For how long closed handshakes are retried while the server answers no call."""
_FORGET_S = 10.0
"""After a longer pause, a closed handshake begins a new series."""

_CLOSED = (ConnectionResetError, BrokenPipeError, ssl.SSLEOFError, ssl.SSLZeroReturnError)


class HandshakeClosed(ConnectionError):
    """It is an OSError, so that the other addresses of the host are tried."""


@contextmanager
def handshaking() -> Iterator[None]:
    """Surrounds a handshake. Raises `HandshakeClosed` if the other side ends it without a reason."""
    try:
        yield
    except _CLOSED as error:
        raise HandshakeClosed(
            "connection closed during the TLS handshake: either the server has reached its max number of"
            " clients, or a proxy has no server behind it"
        ) from error


def tls_remedy(error: BaseException | None) -> str:
    """What to do about a closed handshake or an untrusted certificate; empty for other errors."""
    if isinstance(error, HandshakeClosed):
        return "raise maxclients or use fewer connections, or start the server behind the proxy"
    if error is not None and is_untrusted(error):
        return (
            "to trust a self-signed certificate, add the option ssl_ca_certs=FILE to the URL, or"
            " ssl_cert_reqs=none to accept any certificate"
        )
    return ""


def most_informative(errors: Sequence[OSError]) -> OSError:
    """Of the errors of a host's addresses, the last; but a dead address does not hide a full server."""
    return next((error for error in errors if isinstance(error, HandshakeClosed)), errors[-1])


class ClosedHandshakes:
    """The current series of closed handshakes of one runner. Instants are monotonic."""

    def __init__(self) -> None:
        self._first_at = self._last_at = float("-inf")

    def may_be_full(self, error: OSError, answered_at: float) -> bool:
        """Notes an error, and returns whether to retry. ``answered_at`` is when the server last answered."""
        if not isinstance(error, HandshakeClosed):
            return False
        now = monotonic()
        if answered_at > self._first_at or now - self._last_at > _FORGET_S:
            self._first_at = now
        self._last_at = now
        return now - self._first_at < FULL_SERVER_S
