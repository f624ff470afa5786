"""Reads the URLs of the key ``alerts`` with Apprise, which is large, and so is imported only on demand.

The URLs are secrets. Messages name a URL by its position, and Apprise's log, which quotes URLs, is discarded.
"""

from __future__ import annotations

import importlib.util
import logging
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any

from chronosd.errors import ConfigError

if TYPE_CHECKING:
    from chronosd.config.schema import Config


def require_apprise(config: Config) -> None:
    """Raises ConfigError unless Apprise is installed. Does not import it."""
    if importlib.util.find_spec("apprise") is None:
        remedy = "run: pip install apprise (the extra `alerts`)"
        raise ConfigError([f"{config.where('alerts')}: alerts: requires apprise; {remedy}"])


def services_of(config: Config) -> list[Any]:
    """An ``Apprise`` object for each URL; None for a URL that Apprise rejects. Raises ConfigError."""
    require_apprise(config)
    with without_log():
        return [_service(url.get_secret_value()) for url in (config.alerts.to if config.alerts else ())]


def check_urls(config: Config) -> None:
    """Raises ConfigError if Apprise is missing, or rejects a URL. Sends nothing."""
    problem = "is not a URL that Apprise can send to; for examples, see `chronosd help alerts`"
    keys = [key_of(index) for index, service in enumerate(services_of(config)) if service is None]
    if keys:
        raise ConfigError([f"{config.where(key)}: {key}: {problem}" for key in keys])


def key_of(index: int) -> str:
    """How messages refer to a URL."""
    return f"alerts.to[{index}]"


@contextmanager
def without_log() -> Iterator[None]:
    """Discards the records of all loggers, because Apprise's HTTP libraries log URLs too."""
    before = logging.root.manager.disable
    logging.disable()
    try:
        yield
    finally:
        logging.disable(before)


def _service(url: str) -> Any:
    import apprise

    # without these, a chat would load an icon from Apprise's site for each message
    asset = apprise.AppriseAsset(image_url_mask="", image_url_logo="")
    service = apprise.Apprise(asset=asset)
    with suppress(Exception):  # the error of a plug-in may quote the URL
        if service.add(url):
            for plugin in service:  # a service may refuse a long message, however often it is sent
                if plugin.overflow_mode == apprise.OverflowMode.UPSTREAM:
                    plugin.overflow_mode = apprise.OverflowMode.TRUNCATE
            return service
    return None
