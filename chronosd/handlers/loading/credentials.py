"""Imports ``redis.credential_provider``, which is application code, so the supervisor never runs it."""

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
    """Returns a function that imports the credential provider at first use; None if none is configured."""
    path = config.redis.credential_provider
    return None if path is None else partial(_provider, path, tuple(config.pythonpath))


def password_of(config: Config) -> Password:
    """Returns the source of the Redis password: the credential provider, or a reader of the password file.

    Returns None if neither is configured. Raises ConfigError.
    """
    return provider_of(config) or (None if config.redis.password() is None else config.redis.password)


def check_credentials(config: Config) -> None:
    """Checks that the password file can be read, or that the credential provider can be imported.

    The provider is not called. Raises ConfigError.
    """
    password = password_of(config)
    if callable(password):
        password()


@cache
def _provider(path: str, pythonpath: tuple[str, ...]) -> Any:
    # Appended, because a program that uses `Client.from_config` has its own order of `sys.path`.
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
