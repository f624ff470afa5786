"""Streams a language model's answer to a tenant, within that tenant's limit in tokens per minute.

The provider allows each tenant 6,000 tokens in any minute, and a request has at most 500. In a project of
``chronosd init``, add ``handlers_example.answers`` to ``handlers``, and configure the difference::

    queues:
      default:
        per_key: {rate_limit: 5500/m}

Then start the daemon, and::

    >>> for word in answer.enqueue("acme", "Why is the sky blue?").stream():
    ...     print(word, end="", flush=True)
    You asked: Why is the sky blue?

A tenant that asks for more waits in the queue, and delays no other tenant. See ``chronosd help flow``.
"""

import asyncio
import time
from collections import defaultdict
from collections.abc import AsyncGenerator

from chronosd import RateLimited, handler


def tokens(prompt: str, max_tokens: int) -> int:
    """Estimates what the provider counts for a request: the prompt, and the longest possible answer."""
    return len(prompt.split()) + max_tokens


@handler("llm:answer", key=lambda tenant: tenant, cost=tokens, retention="1h")
async def answer(tenant: str, prompt: str, max_tokens: int = 400) -> AsyncGenerator[str]:
    """Yields the words of the answer as the model produces them."""
    try:
        async for word in provider.complete(tenant, prompt, max_tokens):
            yield word
    except TooManyTokens as refusal:  # the estimate was too low, or another program has used the limit
        raise RateLimited(refusal.retry_after_s) from refusal


class TooManyTokens(Exception):
    """The provider's status 429."""

    def __init__(self, retry_after_s: float) -> None:
        self.retry_after_s = retry_after_s


class MockProvider:
    """Stands in for a provider's SDK. It counts only the requests of its own process."""

    TOKENS_PER_MINUTE = 6000

    def __init__(self) -> None:
        self._requests: dict[str, list[tuple[float, int]]] = defaultdict(list)

    async def complete(self, account: str, prompt: str, max_tokens: int) -> AsyncGenerator[str]:
        """Repeats the prompt word by word. Raises TooManyTokens if the last minute has no room for it."""
        now, needed = time.monotonic(), tokens(prompt, max_tokens)
        recent = self._requests[account] = [(at, n) for at, n in self._requests[account] if at > now - 60]
        if sum(n for _, n in recent) + needed > self.TOKENS_PER_MINUTE:
            raise TooManyTokens(recent[0][0] + 60 - now if recent else 60)
        recent.append((now, needed))
        for word in f"You asked: {prompt}".split()[:max_tokens]:
            await asyncio.sleep(0.05)
            yield f"{word} "


provider = MockProvider()
