"""The cached values of the pages follow a cure, also one that this console has not started."""

import asyncio

from chronosd.ipc.shared_status import SharedStatus
from chronosd.web.console import sources
from tests.support.interfaces.views import console_spec
from tests.support.queues.ends import retry_later
from tests.support.waiting import LONG_S


def test_failing_retries_are_examined_again_until_they_are_cured(bench, bench_url, inspector, monkeypatch):
    monkeypatch.setattr(sources, "_EXAMINE_S", 3600)
    monkeypatch.setattr(sources, "_REEXAMINE_S", 0)
    monkeypatch.setattr(sources, "_BUSY_SHARE", 1)
    run = bench.take("a", retried=5, last_err="smtp is down")
    bench.run(retry_later(bench, run, bench.stored("a")))
    bench.redis.sadd(bench.namespace.queues, "q")
    examination = sources.Sources(SharedStatus(), console_spec(bench_url, bench.namespace.prefix)).examination

    async def wait_for(*, is_failing):
        async with asyncio.timeout(LONG_S):
            while True:
                examined = await examination.get()
                if examined and any(found.code == "failing" for found in examined.findings) == is_failing:
                    return
                await asyncio.sleep(0.01)

    async def cure():
        await wait_for(is_failing=True)
        inspector.delete_task("a", "q")
        await wait_for(is_failing=False)

    asyncio.run(cure())
