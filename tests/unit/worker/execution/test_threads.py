"""The pool of threads for sync handlers."""

import asyncio
import threading
from collections import Counter
from queue import SimpleQueue

from chronosd.worker.execution.threads import Threads
from tests.support.waiting import LONG_S


def run_jobs(*batches):
    """Runs each batch of jobs to its end, in one pool of eight threads. Returns the last batch's results."""

    async def main():
        results = asyncio.Queue()
        threads = Threads(8, lambda result, _: results.put_nowait(result), is_in_process=True)
        try:
            async with asyncio.timeout(LONG_S):
                for batch in batches:
                    for job in batch:
                        threads.submit(lambda number, job=job: (job(number), None))
                    found = [await results.get() for _ in batch]
        finally:
            threads.end()
            for thread in threads.started:
                thread.join(LONG_S)
        assert not any(thread.is_alive() for thread in threads.started)
        return found

    return asyncio.run(main())


def meeting():
    """Eight jobs that end only if they run at the same time."""
    barrier = threading.Barrier(8, timeout=LONG_S)
    return [lambda _: barrier.wait()] * 8


def test_jobs_that_block_each_get_a_thread():
    assert sorted(run_jobs(*(meeting() for _ in range(50)))) == list(range(8))


def test_one_thread_runs_quick_jobs_in_a_row():
    numbers = [run_jobs(meeting(), [lambda number: number] * 8) for _ in range(20)]
    assert min(len(set(batch)) for batch in numbers) == 1


def test_blocking_jobs_do_not_wake_their_threads_one_after_another(monkeypatch):
    """Beside a handler that computes, each link of such a chain would wait for the GIL."""
    wakers, are_submitted = [], threading.Event()

    class Batch(list):
        def __iter__(self):
            yield from super().__iter__()
            are_submitted.set()

    class Wakeups(SimpleQueue):
        def put(self, item):
            wakers.append(threading.current_thread())
            super().put(item)

        def get(self):
            are_submitted.wait(LONG_S)  # so that the first thread finds all jobs waiting
            return super().get()

    def most_wakeups_by_one_thread():
        wakers.clear()
        are_submitted.clear()
        run_jobs(Batch(meeting()))
        return max(Counter(waker for waker in wakers if waker is not threading.current_thread()).values())

    monkeypatch.setattr("chronosd.worker.execution.threads.SimpleQueue", Wakeups)
    assert max(most_wakeups_by_one_thread() for _ in range(20)) > 1
