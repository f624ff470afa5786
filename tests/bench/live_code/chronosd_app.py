"""The tasks in chronosd. Each reports the time at which it has produced a value."""

import asyncio
import time
from collections.abc import AsyncIterator, Iterator

from chronosd import handler


@handler("nap", retention="1h")
def nap(seconds: float) -> float:
    time.sleep(seconds)
    return time.time()


@handler("ticks")
async def ticks(per_s: int, seconds: int) -> AsyncIterator[float]:
    began = time.monotonic()
    for n in range(per_s * seconds):
        await asyncio.sleep(began + n / per_s - time.monotonic())
        yield time.time()


@handler("flood")
def flood(count: int, size: int) -> Iterator[str]:
    for n in range(count):
        yield str(n).ljust(size)
