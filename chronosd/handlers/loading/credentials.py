"""Imports ``redis.credential_provider``. It is code of the application, which the supervisor never runs."""

from __future__ import annotations

import sys
from functools import cache, partial
from typing import TYPE_CHECKING, Any

from chronosd.broker.connection.credentials import Password, is_provider
from chronosd.errors import ConfigError
from chronosd.handlers.loading.imports import Importer, ImportPathError

if TYPE_CHECKING:
    from chronosd.config.schema import Config


def provider_of(config: Config) -> Password:
    """The provider, imported at its first use; None if there is none."""
    path = config.redis.credential_provider
    return None if path is None else partial(_provider, path, tuple(config.pythonpath))


def password_of(config: Config) -> Password:
    """What connections log in with: the provider or the password file. Raises ConfigError."""
    return provider_of(config) or (None if config.redis.password() is None else config.redis.password)


def check_credentials(config: Config) -> None:
    """Reads the password file, or imports the provider without calling it. Raises ConfigError."""
    password = password_of(config)
    if callable(password):
        password()


@cache
def _provider(path: str, pythonpath: tuple[str, ...]) -> Any:
    # appended, because a program that uses `Client.from_config` has an order of its own
    sys.path += [folder for folder in pythonpath if folder not in sys.path]
    importer = Importer(pythonpath)
    try:
        found = importer.attribute(path)
        if isinstance(found, type):
            found = importer.run(found, f"calling {path}")
    except ImportPathError as error:
        raise ConfigError([f"redis.credential_provider: {error}"]) from None
    if not callable(found) and not is_provider(found):
        raise ConfigError([f"redis.credential_provider: {path} must be a function or a CredentialProvider"])
    return found
