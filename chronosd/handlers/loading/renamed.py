"""Warns of settings that stop applying when a function has two kinds, as after it was renamed.

chronos.yaml keeps the old kind with an entry ``old: module:function``. The function's timeout and retry
policy apply to both kinds, but the file's settings for a kind apply only to that kind.
"""

from __future__ import annotations

from collections.abc import Iterator

from chronosd.config.priority_queues import named_queues
from chronosd.config.schema import Config
from chronosd.handlers.kind import Declaration
from chronosd.handlers.loading.load import Registry


def lapsed_settings(config: Config, registry: Registry) -> Iterator[tuple[str, str]]:
    """Warns of each setting that names only one of a renamed function's two kinds, the old or the new.

    Yields the setting's path in chronos.yaml, and the warning.
    """
    for old, handler in registry.handlers.items():
        declaration = handler.declaration
        if declaration is None or (new := declaration.kind.name) == old:
            continue
        if new in registry.handlers and registry.handlers[new].declaration is declaration:
            for kind, other in ((old, new), (new, old)):
                yield from _limits(config, kind, other)
                yield from _overrides(config, kind, other)
            yield from _daemon_tasks(config, registry, old, declaration)


def _limits(config: Config, kind: str, other: str) -> Iterator[tuple[str, str]]:
    for name, queue in named_queues(config).items():
        if kind in queue.per_kind and other not in queue.per_kind:
            problem = f"does not limit kind {other}, which runs the same function"
            remedy = "add the limit for that kind too (each kind is counted separately)"
            yield f"queues.{name}.per_kind.{kind}", f"{problem}; {remedy}"


def _overrides(config: Config, kind: str, other: str) -> Iterator[tuple[str, str]]:
    for key in sorted(_overridden(config, kind) - _overridden(config, other)):
        problem = f"does not apply to kind {other}, which runs the same function"
        yield f"handlers.{kind}.{key}", f"{problem}; set {key} for that kind too"


def _overridden(config: Config, kind: str) -> set[str]:
    return config.handlers[kind].model_fields_set - {"path"} if kind in config.handlers else set()


def _daemon_tasks(
    config: Config, registry: Registry, old: str, declaration: Declaration
) -> Iterator[tuple[str, str]]:
    """Warns of each schedule or ``on_dead_letter`` that still uses a renamed function's ``old`` kind.

    Yields the setting's path in chronos.yaml, and the warning.
    """
    # The function's declared options and its schedules in code are found only under the new kind.
    new = declaration.kind.name
    in_code = [schedule.name for schedule in registry.schedules if schedule.config.kind == new]
    options = sorted(name for name in declaration.kind.options if not name.startswith(("queue", "debounce")))
    for path, kind, _ in config.enqueued:
        effects = [f"does not get the declared {', '.join(options)}"] if options else []
        if in_code and path != "on_dead_letter":
            effects.append(f"cannot replace schedule {in_code[0]} in code")
        if kind == old and effects:
            yield (
                f"{path}.kind",
                f"is a previous kind of the function, so this entry {' and '.join(effects)}; write {new}",
            )
    if old in config.schedules and new in in_code:
        yield f"schedules.{old}", f"does not replace the schedule in code, so both fire; rename it to {new}"
