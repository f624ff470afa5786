"""A stored excerpt of Celery's cells: the hooks of the events that start and end processes."""

import json
from collections import defaultdict
from pathlib import Path

from tests.support.lifecycle import events
from tests.support.lifecycle.cells import Cell, Cells
from tests.support.paths import CHECKOUT

SETUPS = ("prefork", "solo")
EVENTS = (events.start, events.max_tasks, events.kill, events.deployment, events.stop)


def path_of(setup: str) -> Path:
    return CHECKOUT / "tests/data/lifecycle" / f"{setup}.jsonl"


def excerpt(cells: Cells) -> Cells:
    names = {event.__name__ for event in EVENTS}
    return {cell: value for cell, value in cells.items() if cell.event in names and _is_stored(cell)}


def _is_stored(cell: Cell) -> bool:
    if cell.who in ("victim", "follower", "reporter"):
        return cell.what == "run" and cell.fact in ("count", "release", "after_ready", "threads")
    return cell.fact in ("count", "beside", "at_once")


def write(path: Path, cells: Cells) -> None:
    rows = defaultdict(dict)
    for cell, value in sorted(cells.items()):
        rows[cell.event, cell.who, cell.what][cell.fact] = value
    path.write_text("".join(json.dumps([*subject, facts]) + "\n" for subject, facts in rows.items()))


def read(path: Path) -> Cells:
    rows = map(json.loads, path.read_text().splitlines())
    return {Cell(*subject, fact): value for *subject, facts in rows for fact, value in facts.items()}
