"""The CPU time of `--help`. The programs take turns, because the machine's speed varies."""

import resource
from collections import defaultdict
from contextlib import ExitStack

from tests.bench.celery_costs.sending import Rows, paired_median
from tests.bench.celery_trial import Installation, Trial
from tests.bench.peer_setup import OURS

ROUNDS = 15


def of_help(installations: dict[str, Installation], *, is_quick: bool) -> Rows:
    """``installations`` has those of chronosd, by name."""
    samples = defaultdict(list)
    with ExitStack() as stack:
        trials = []
        for name, installation in {"celery": installations[OURS], **installations}.items():
            side = "celery" if name == "celery" else OURS
            trials.append((name, side, stack.enter_context(Trial(side, {}, {}, installation=installation))))
        for name, program, trial in trials * (1 if is_quick else ROUNDS):
            before_s = children_cpu_s()
            trial.output(f"{program} --help", "a")
            samples[name].append(1000 * (children_cpu_s() - before_s))
    yield "CPU ms of --help", {name: paired_median(ms, samples["celery"]) for name, ms in samples.items()}


def children_cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime
