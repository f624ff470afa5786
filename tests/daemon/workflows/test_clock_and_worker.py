"""Random handlers have the same effects and outcomes under the test clock as in a real worker.

Whatever must not happen first is an hour away, so the speed of the machine decides no race. The options
``--program-seed`` and ``--programs`` choose other seeds.
"""

import time
from dataclasses import dataclass
from functools import partial

import pytest

from chronosd import Worker
from chronosd.testing import Clock, RecordingClient
from tests.support.differential import jobs, scripts
from tests.support.differential.comparison import Comparison, Disagreement, differences, report
from tests.support.differential.programs import generate


@pytest.fixture
def seeds(request):
    first, count = request.param
    first = request.config.getoption("--program-seed") or first
    return range(first, first + (request.config.getoption("--programs") or count))


def few_and_many(few, many):
    cases = [
        pytest.param((7000, few), id="few"),
        pytest.param((8000, many), id="many", marks=pytest.mark.slow),
    ]
    return pytest.mark.parametrize("seeds", cases, indirect=True)


@few_and_many(60, 600)
def test_retries_expiry_and_cancellation_agree(seeds, client, redis_url, namespace):
    with Worker(scripts.FUNCTIONS, redis=redis_url, namespace=namespace, forward_interval="20ms"):
        real = scripts.histories(client, seeds, lambda: time.sleep(0.02))
    with RecordingClient(inline=True) as inline, Clock(inline) as clock:
        simulated = scripts.histories(inline, seeds, lambda: clock.advance("100ms"))
    for seed in seeds:
        assert simulated[seed] == real[seed], f"seed {seed}: {scripts.generate(seed)}"


@dataclass(slots=True)
class ClockedComparison(Comparison):
    clock: Clock | None = None

    def pause(self) -> None:
        self.clock.advance("100ms")


@few_and_many(8, 100)
def test_branches_waits_and_races_agree(seeds, client, redis_url, namespace, tmp_path_factory):
    # Inline tasks never run concurrently, so none wakes early to get a semaphore that another task has held.
    programs = [program for program in map(generate, seeds) if "limit = shared" not in program.source]
    new_directory = partial(tmp_path_factory.mktemp, "ledgers")
    with Worker(jobs.FUNCTIONS, redis=redis_url, namespace=namespace, forward_interval="20ms"):
        real = Comparison(client, new_directory()).behaviours(programs)
    with RecordingClient(inline=True) as inline, Clock(inline) as clock:
        simulated = ClockedComparison(inline, new_directory(), clock=clock).behaviours(programs)
    found = [Disagreement(program, differences(real[program], simulated[program])) for program in programs]
    if found := [disagreement for disagreement in found if disagreement.differences]:
        pytest.fail(report(found), pytrace=False)
