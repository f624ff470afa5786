"""The queues in which versions before 0.2 keep Django's tasks with a priority.

Those versions enqueue to ``emails.high`` or ``emails.low`` instead of ``emails``. Their tasks and producers
keep working: with ``django`` in the file, the three queues are served together and share one weight. The
current backend passes the priority on, and uses such a queue only if the file lists it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from chronosd.task import MAX_QUEUE

if TYPE_CHECKING:  # commands that read no file must not wait for pydantic
    from chronosd.config.schema import Config, QueueConfig

LEVELS = {".high": 9, "": 3, ".low": 1}
"""The suffix of each priority level's queue, highest priority first, with the level's share of the weight."""


def with_levels(queues: dict[str, QueueConfig]) -> dict[str, QueueConfig]:
    """Adds the priority levels ``.high`` and ``.low`` of each queue, with that queue's settings.

    A level that the file lists keeps its own settings.
    """
    found: dict[str, QueueConfig] = {}
    for name, queue in queues.items():
        is_level = name.endswith((".high", ".low"))
        is_long = len(f"{name}.high".encode()) > MAX_QUEUE
        for end in ("",) if is_level or is_long else LEVELS:
            found[f"{name}{end}"] = queues.get(f"{name}{end}", queue)
    return found


def levels_of(config: Config, queue: str) -> tuple[str, ...]:
    """Returns the queues for Django's priorities, such as ``emails.high``, ``emails``, ``emails.low``.

    Without the setting ``django``, it returns only ``queue``.
    """
    found = tuple(f"{queue}{end}" for end in LEVELS)
    return found if config.django is not None and found[0] in config.all_queues else (queue,)


def named_queue_of(config: Config, level: str) -> str:
    """Returns a priority level's queue, such as ``emails`` for ``emails.high``, or else the name itself."""
    name = level.rpartition(".")[0]
    return name if name in config.all_queues and level in levels_of(config, name) else level


def is_implied(config: Config, name: str) -> bool:
    """Whether a queue is a priority level, such as ``emails.high``, that the file does not list itself."""
    named = named_queue_of(config, name)
    # `with_levels` gives an implied level the same settings object as its queue.
    return named != name and config.all_queues[name] is config.all_queues[named]


def named_queues(config: Config) -> dict[str, QueueConfig]:
    """Returns the served queues, omitting the extra queues for priorities, such as ``emails.high``."""
    return {name: queue for name, queue in config.queues.items() if named_queue_of(config, name) == name}
