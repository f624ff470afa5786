"""Reduces a journal to cells, and compares the cells of two runs.

A *cell* is one fact that does not depend on timing, such as how often a signal was sent during an event.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from tests.support.lifecycle.journal import Line, part_of


class Cell(NamedTuple):
    event: str
    who: str
    """A task's part in the event, such as ``victim``, or the role of a hook's process, such as ``child``."""
    what: str
    """The signal or method, or a task's ``run``, ``end``, ``rerun`` or ``outcome``."""
    fact: str


Cells = dict[Cell, Any]


_RACES = {("hard_limit", "victim", "task_postrun"), ("hard_limit", "child", "worker_process_shutdown")}
"""The event, ``who`` and ``what`` of the lines that are ignored, because they vary between Celery's runs.

Celery sends SIGKILL 0.1 s after the clean-up has begun, so these hooks run only sometimes.
"""


class Difference(NamedTuple):
    cell: Cell
    name: str
    """If the fact is a list of names, the one whose frequency differs; otherwise empty."""
    expected: Any
    found: Any

    def __str__(self) -> str:
        return f"{' '.join([*self.cell, self.name]).strip()}: expected {self.expected}, got {self.found}"


def cells_of(lines: Sequence[Line]) -> Cells:
    roles = _process_roles(lines)
    runs = {(line["task"], line["pid"]) for line in lines if line["what"] in ("run", "rerun")}
    found = defaultdict(list)
    for event, line in _with_events(lines):
        pid, task, facts = line["pid"], line["task"], line["facts"] | {"count": 1}
        who = part_of(task) if task else roles[pid]
        if who == "filler" or (event, who, line["what"]) in _RACES:
            continue
        if task and line["what"] != "outcome":
            facts["process"] = ["own" if (task, pid) in runs else roles[pid]]
        if "at_once" in facts:  # which hook or task starts last is chance
            found[Cell(event, "all", line["what"], "at_once")].append(facts.pop("at_once"))
        for fact, value in facts.items():
            found[Cell(event, who, line["what"], fact)].append(value)
    return {cell: _summarize(cell.fact, values) for cell, values in found.items()}


def _with_events(lines: Sequence[Line]) -> Iterator[tuple[str, Line]]:
    """Yields each journal line with its event's name.

    A line about a task belongs to that task's event, even if it was written during a later event.
    """
    current = ""
    for line in lines:
        if line["what"] == "event":
            current = line["facts"]["name"]
        else:
            yield (line["task"] or current).partition(":")[0], line


def _process_roles(lines: Sequence[Line]) -> dict[int, str]:
    """Returns the role of each process, such as ``child`` or ``beat``, keyed by pid.

    The role follows from the hooks that the process has run. A daemon's template and main process are both
    ``parent``.
    """
    done = defaultdict(set)
    for line in lines:
        done[line["pid"]].add(line["what"])
    return {pid: _role(hooks) for pid, hooks in done.items()}


def _role(hooks: set[str]) -> str:
    if hooks & {"run", "worker_process_init"}:
        return "unforked" if "worker_init" in hooks else "child"
    if "beat_init" in hooks:
        return "beat"
    return "importer" if "import" in hooks and "worker_init" not in hooks else "parent"


def _summarize(fact: str, values: list[Any]) -> Any:
    """Reduces the values that several journal lines have for one fact to the cell's value.

    Lists of names become each name's frequency. Other values become a list only if they disagree.
    """
    if fact == "count":
        return len(values)
    if fact == "at_once":
        return max(values)
    if isinstance(values[0], list):
        counts = Counter(name for names in values for name in names)
        return {name: count / len(values) for name, count in sorted(counts.items())}
    distinct = sorted(set(values), key=repr)
    return distinct[0] if len(distinct) == 1 else distinct


def compare(expected: Cells, found: Cells) -> Iterator[Difference]:
    """Yields the differences between the cells of two runs.

    If something has happened in only one run, only its count is reported, and not its other facts.
    """
    for cell in expected | found:
        if cell.fact != "count" and not (cell in expected and cell in found):
            continue
        first, second = _by_name(expected.get(cell, 0)), _by_name(found.get(cell, 0))
        for name in first | second:
            if first.get(name, 0) != second.get(name, 0):
                yield Difference(cell, name, first.get(name, 0), second.get(name, 0))


def _by_name(value: Any) -> dict[str, Any]:
    return value if isinstance(value, dict) else {"": value}
