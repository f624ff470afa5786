"""What the supervisor's parts do with a new configuration, or with one that is refused."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from chronosd.broker.commands import Command
from chronosd.broker.server import Announced
from chronosd.config.load import parse
from chronosd.config.schema import Config
from chronosd.supervisor.maintenance.maintenance import Maintenance
from chronosd.supervisor.processes.fleet import Fleet
from chronosd.supervisor.processes.run_directory import RunDirectory
from chronosd.supervisor.processes.spawner import ForkSpawner
from chronosd.supervisor.reload.generation import ReloadFailed
from chronosd.supervisor.selector import Selector

URL = "redis://localhost"


class Server:
    """Answers announcements, and says that there is a console."""

    def __init__(self) -> None:
        self.announced: list[tuple[Any, ...]] = []

    def run_many(self, commands: Sequence[Command[Any]], /) -> list[Any]:
        self.announced += [one.words for one in commands if one.script and one.script.name == "announce"]
        return [Announced(1e9, True) for _ in commands]

    def close(self) -> None:
        pass


def config_with(queue: str, base: Path) -> Config:
    text = f"redis: {URL}\nqueues: {{{queue}: 1}}\nhandlers: {{k: app:f}}\n"
    return parse(text, source="chronos.yaml", base=base)


def test_new_queues_are_announced_at_once_even_in_the_middle_of_an_announcement(tmp_path: Path) -> None:
    """The second half of a pass writes for consoles. It ended the pass, and the next one came 5 s later."""
    run_directory, selector = RunDirectory.create(tmp_path), Selector()
    try:
        config = config_with("old", tmp_path)
        fleet = Fleet(config, ForkSpawner(lambda _: 0, run_directory, URL, selector), selector)
        maintenance, server = Maintenance(config, fleet, run_directory, tmp_path, is_burst=False), Server()
        loop = maintenance._loops["announcer"]
        loop.advance(server, 0.0)
        maintenance.apply(config_with("new", tmp_path), 0.0)
        loop.advance(server, 0.0)
        assert [words[-2] for words in server.announced] == ["old served", "new served"]
    finally:
        run_directory.remove()
        selector.close()


def test_a_reload_that_fails_without_a_reason_does_not_count_as_a_success() -> None:
    assert ReloadFailed([]).problems == ("unknown error",)
