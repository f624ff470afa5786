"""What chronosd asks of an adapter, which runs an application that is written for another task queue.

The implementation is in ``contrib``, a layer above its callers; `Config.adapted` names it. Its library keeps
defining, retrying and reporting tasks, and chronosd only delivers them. See also `Declaration.is_adapted`,
and :mod:`chronosd.values.opaque` for the library's messages.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any, Protocol

from chronosd.handlers.kind import Declaration

if TYPE_CHECKING:
    from chronosd.config.schema import Config
    from chronosd.ipc.companion import CompanionLink
    from chronosd.ipc.link import Role
    from chronosd.ipc.messages import MainStart


class Adapter(Protocol):
    """Its class is called with the application and the configuration. That may raise HandlerError."""

    def declarations(self) -> Sequence[Declaration]:
        """Imports the application's tasks, and returns a handler for each. It is called first."""

    def problems(self) -> Iterable[str]:
        """The settings that keep the daemon from starting."""

    def warnings(self, native: Sequence[Declaration]) -> Iterable[str]:
        """What the application expects, and does not get. ``native`` are the daemon's other handlers."""

    def meaning(self) -> str:
        """A sentence for ``chronosd check``."""

    def start(self, *, has_tasks: bool) -> None:
        """Called after the imports, except in a check. ``has_tasks`` is False in a companion."""

    @property
    def main_start(self) -> MainStart:
        """When the stand-in for the library's main process should start; known after `start`."""

    def after_fork(self, index: int) -> None:
        """Called in each process that inherits the application from a template, with its index."""

    def run_companion(self, role: Role, link: CompanionLink) -> None:
        """Runs in a process of its own, until the link says that it must exit."""

    def start_worker(
        self, config: Config, is_draining: Callable[[], bool], new_client: Callable[[float], Any]
    ) -> None:
        """Called in the main thread of each worker before its lifespan, with its pool's configuration.

        Args:
            new_client: makes a `chronosd.Client` of the worker's server, with a timeout in seconds.
        """
