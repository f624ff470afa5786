"""A multi-tenant agent that streams its answers, and pays for each call of its model in tokens.

``chronosd help agents`` explains this code, and has its configuration: list ``handlers_example.answers`` in
``handlers`` there. It needs the package ``openai``, and ``$OPENAI_API_KEY``. Start the daemon, and::

    >>> for piece in answer.enqueue("acme", 1, "Why is the sky blue?").stream():
    ...     print(piece, end="", flush=True)

If the worker is killed, finished calls and tools are replayed. An interrupted call pays again, and replaces
its words.
"""

import asyncio
import json
import shelve
from typing import Any

import openai

from chronosd import RateLimited, current_task, handler


@handler(queue="llm")
async def ticket() -> None:
    """Starts once the limits of its queue and its key allow its cost."""


async def pay(name: str, tenant: str, tokens: int) -> None:
    """Waits for an unused ticket, and uses it up. ``name`` is that of the calling step."""
    task = current_task()
    n = sum(step.startswith(f"{name}:used:") for step in task.steps)
    priced = ticket.using(key=tenant, cost=tokens)
    await task.run(f"{name}:ticket:{n}", priced.bind())
    await task.step(f"{name}:used:{n}", lambda: None)


MAX_TOKENS = 1000
SCHEMA = {"type": "object", "properties": {"order": {"type": "integer"}}}
TOOL = {"name": "refund", "parameters": SCHEMA}


async def ask(name: str, tenant: str, messages: list[Any]) -> Any:
    """Pays for one call of the model, emits its words, and returns its message."""
    task = current_task()
    tokens = len(json.dumps([TOOL, messages])) // 4 + MAX_TOKENS
    await pay(name, tenant, tokens)
    sdk = task.state.with_options(max_retries=0)
    try:
        async with sdk.chat.completions.stream(
            model="gpt-6-luna",
            messages=messages,
            tools=[{"type": "function", "function": TOOL}],
            max_completion_tokens=MAX_TOKENS,
        ) as stream:
            async for event in stream:
                if event.type == "content.delta":
                    task.emit(event.delta)
    except openai.RateLimitError as error:
        after = error.response.headers.get("retry-after", "")
        seconds = int(after) if after.isdecimal() else 30
        await task.client.pause_key("llm", tenant, seconds)
        raise RateLimited(seconds) from error
    reply = stream.current_completion_snapshot.choices[0].message
    return reply.to_dict(exclude_none=True)


async def refund(tenant: str, arguments: str, key: str) -> str:
    """Would check that the order is the tenant's, and refund it with the idempotency key ``key``."""
    return f"Refunded order {json.loads(arguments)['order']}."


async def use_tool(name: str, tenant: str, call: Any) -> Any:
    """Asks the reader to send the signal ``name``, and returns the tool's message for the model."""
    task, arguments = current_task(), call["function"]["arguments"]
    task.emit({"approve": name, "arguments": arguments})
    text = "Not approved."
    if await task.wait_for(name, timeout="1h", type=bool):
        key = f"{task.id}:{name}"
        text = await task.step(key, refund, tenant, arguments, key)
    return {"role": "tool", "tool_call_id": call["id"], "content": text}


def conversation(tenant: str, chat: int) -> str:
    """Returns the key of a conversation."""
    return f"{tenant}:{chat}"


def load(key: str) -> Any:
    """Returns the messages of a conversation."""
    with shelve.open("chats.db") as chats:
        turns = chats.get(key, {}).values()
    return [message for turn in turns for message in turn]


def save(key: str, task_id: str, turn: list[Any]) -> None:
    """Stores one task's messages, so a repeated call or a late rerun harms no others."""
    with shelve.open("chats.db") as chats:
        chats[key] = chats.get(key, {}) | {task_id: turn}


@handler(queue="chat", key=conversation, priority=10, max_retry=3, retention="1d")
async def answer(tenant: str, chat: int, question: str) -> None:
    """Answers a question in at most ten rounds, each a call of the model and of its tools."""
    task, key = current_task(), conversation(tenant, chat)
    past = await task.step("load", asyncio.to_thread, load, key)
    turn = [{"role": "user", "content": question}]
    try:
        for n in range(10):
            name = f"ask:{n}"
            reply = await task.step(name, ask, name, tenant, past + turn)
            results = [
                await use_tool(f"tool:{n}:{i}", tenant, call)
                for i, call in enumerate(reply.get("tool_calls", []))
            ]
            turn += [reply, *results]
            if not results:
                break
        await task.step("save", asyncio.to_thread, save, key, task.id, turn)
    except asyncio.CancelledError:
        await task.step("stop", asyncio.to_thread, save, key, task.id, turn)
        raise
