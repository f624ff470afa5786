"""To which task the sampler ascribes the work of threads and child processes."""

import sys

import pytest

from tests.support.rigs.cpu_samples import blocked, child, process, python, sampling, thread_pool
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration


def grandchild(over):
    spin = "import os\nwhile os.getppid() == %d: pass"
    with process(
        f"import os, subprocess; subprocess.run([{sys.executable!r}, '-c', {spin!r} % os.getpid()])"
    ):
        over.wait()


def test_a_thread_counts_for_its_own_task():
    with sampling([python, blocked]) as take:
        wait_until(lambda: take().tasks[0].cpu_s > 0.2)
        assert take().tasks[1].cpu_s < 0.1


@pytest.mark.parametrize("work", [child, grandchild])
def test_a_process_counts_for_the_task_that_started_it(work):
    with sampling([work, blocked]) as take:
        samples = []
        wait_until(lambda: samples.append(take()) or sum(s.tasks[0].children for s in samples) >= 20)
        assert not any(sample.tasks[1].children for sample in samples)


@pytest.mark.parametrize(
    ("options", "is_shared"), [({}, True), ({"root": "/nonexistent"}, True), ({"is_in_process": True}, False)]
)
def test_other_threads_count_for_all_tasks_unless_the_process_is_the_applications(options, is_shared):
    with sampling([thread_pool], **options) as take:
        samples = []
        wait_until(lambda: samples.append(take()) or sum(sample.cpu_s for sample in samples) > 0.5)
    assert (sum(sample.shared_s for sample in samples) > 0.1) == is_shared
