"""The web process: health checks, metrics for Prometheus, and the console or a page that only shows numbers.

All but the console comes from shared memory that the supervisor fills (:mod:`chronosd.ipc.shared_status`).
Without a console there is no connection to Redis or to the workers, so no HTTP request can slow them down. If
the process dies, the supervisor forks another one with the same listening socket.

``app`` has the process and its routes, ``metrics`` the Prometheus format, ``rates`` the rates of the page
with numbers. :mod:`chronosd.web.console` has the console, and ``hosts`` checks the host names of its
requests. ``lazy_pages`` loads the console or the page with numbers at its first request.
"""

from __future__ import annotations

from pathlib import Path


def _read(folder: str) -> dict[str, str]:
    """The files of a folder by name, without those that an editor hides there."""
    return {path.name: path.read_text("utf-8") for path in (Path(__file__).parent / folder).glob("[!.]*")}


TEMPLATES = _read("templates")
"""Read on import, before the supervisor forks: after an upgrade on disk, a new web process must not render
the data of the old version with the new templates."""
STATIC = _read("static")
