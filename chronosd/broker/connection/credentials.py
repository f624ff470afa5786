"""The user and password for a new connection: given, or supplied by a function or a credential provider."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from functools import partial
from time import monotonic
from typing import Any, NamedTuple, Protocol

from chronosd.broker.connection.addresses import in_thread
from chronosd.config.passwords import mask
from chronosd.errors import BrokerUnavailable, ConfigError

_HOLD_S = 2.0
"""How long connections share one result of a function."""

_SLOW_S = 0.5
"""The result of a function that takes longer is shared: it may outlast the time limit of a short call."""


class NoPassword(BrokerUnavailable):
    """The password file cannot be read, or the function or provider has raised an exception."""


class CredentialProvider(Protocol):
    """As ``redis.CredentialProvider``."""

    def get_credentials(self) -> tuple[str] | tuple[str, str]:
        """``(password,)`` or ``(user, password)``."""


_Supplied = str | tuple[str, str] | None
Password = str | Callable[[], _Supplied | Awaitable[_Supplied]] | CredentialProvider | None
"""A password, or a sync or async function or a provider that supplies one for each new connection."""


class Login(NamedTuple):
    """The arguments of AUTH."""

    username: str | None
    password: str | None

    def __repr__(self) -> str:
        return "Login(***)"  # a URL without its colon makes the password the user

    def stripped(self, refusal: Exception) -> Login | None:
        """The login to try after a refusal: white space around a password is usually an editor's."""
        if self.password and self.password != self.password.strip() and "WRONGPASS" in str(refusal):
            return Login(self.username, self.password.strip())
        return None


def is_provider(value: object) -> bool:
    """Whether it is a `CredentialProvider`."""
    return hasattr(value, "get_credentials")


class Credentials:
    """Gets logins. Its methods raise BrokerUnavailable if the function or the provider fails."""

    def __init__(self, username: str | None, password: Password) -> None:
        self._username = username
        self._password = password
        self._held = Login(None, None)
        self._held_until = 0.0
        self._logged_error = ""

    def get(self, timeout_s: float) -> Login:
        """The login. The time limit applies to an async function; a sync one cannot be interrupted."""
        if (began_at := monotonic()) < self._held_until:
            return self._held
        try:
            found = _call(self._password)
            if isinstance(found, Awaitable):
                import asyncio  # commands do without it

                # in a thread, because this one may be running an event loop
                found = in_thread(partial(asyncio.run, asyncio.wait_for(found, timeout_s))).result()
            return self._login(found, began_at)
        except Exception as error:
            raise self._failed(error) from _cause(error)

    async def aget(self, timeout_s: float) -> Login:
        """The login, without blocking the event loop."""
        import asyncio

        if (began_at := monotonic()) < self._held_until:
            return self._held
        found: Any = self._password
        try:
            async with asyncio.timeout(timeout_s):
                if callable(found) or is_provider(found):
                    found = await asyncio.wrap_future(in_thread(partial(_call, found)))
                if isinstance(found, Awaitable):
                    found = await found
            return self._login(found, began_at)
        except Exception as error:
            raise self._failed(error) from _cause(error)

    def hold(self, login: Login) -> None:
        """Keeps a login for the next connections. A node of a cluster has to answer within a fraction of a
        second, and a function may need longer."""
        if login is not self._held:
            self._held, self._held_until = login, monotonic() + _HOLD_S

    def forget(self) -> None:
        """The server has refused the login."""
        self._held_until = 0.0

    def _failed(self, error: Exception) -> BrokerUnavailable:
        """Errors are stored and published, so only the log gets a provider's text: it may have a token."""
        if isinstance(error, ConfigError):  # the password file may just be written
            return NoPassword(str(error))
        if isinstance(error, TimeoutError):
            return BrokerUnavailable("cannot get the Redis password: timed out")
        problem = f"cannot get the Redis password: {type(error).__name__}"
        if (text := f"{problem}: {mask(str(error))}") != self._logged_error:
            self._logged_error = text
            logging.getLogger("chronosd.client").warning("%s", text)
        return NoPassword(f"{problem} (the log has its text)")

    def _login(self, found: Any, began_at: float) -> Login:
        match found:
            case None | str() | bytes():
                user, password = None, found
            case (str() | bytes() as password,):
                user = None
            case (user, None | str() | bytes() as password):
                pass
            case _:
                raise TypeError(f"expected a password or (user, password), got {type(found).__name__}")
        login = Login(user or self._username, password)  # type: ignore[arg-type] # bytes are sent unchanged
        if monotonic() - began_at > _SLOW_S:
            self.hold(login)
        return login


def _cause(error: Exception) -> TimeoutError | None:
    """A dead letter stores the causes of its error too. A cluster's client must recognise a timeout."""
    return TimeoutError() if isinstance(error, TimeoutError) else None


def _call(source: Any) -> Any:
    """What a source supplies, or an awaitable of it. A function may also return another source."""
    for _ in range(2):
        if callable(source) and not is_provider(source):
            source = source()
    if not is_provider(source):
        return source
    try:
        return source.get_credentials()
    except NotImplementedError:
        return source.get_credentials_async()
