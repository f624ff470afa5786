"""The names under which the CPU time and the memory of attempts are learnt.

A handler that waits runs in several attempts, which do different work: the first may only start a child, and
the second compute with its result. So each *stage* of a kind counts as a kind of its own. It is told by the
number of steps that earlier attempts have stored.
"""

from __future__ import annotations

from chronosd.worker.execution.run import Run

_LAST_STAGE = 8
"""All later ones count as this one: they are probably the iterations of a loop."""


def stage_of(run: Run) -> str:
    """The name of a run's stage; that of the first stage is the kind."""
    return _name(run.message.kind, min(len(run.stored or ()), _LAST_STAGE))


def stages_of(kind: str) -> list[str]:
    """The names of all stages of a kind."""
    return [_name(kind, number) for number in range(_LAST_STAGE + 1)]


def _name(kind: str, number: int) -> str:
    return f"{kind}\0{number}" if number else kind
