"""The handlers of the recorded project. Those that fail or hang succeed once the file ``upgraded`` exists."""

import asyncio
import logging
import os
import resource
import signal
import sqlite3
import time
import traceback
from contextlib import suppress
from datetime import date
from decimal import Decimal
from pathlib import Path

from pydantic import BaseModel

from chronosd import Chain, Group, RateLimited, RetryIn, SkipRetry, Task, TaskFailed

HERE = Path(__file__).parent


def is_upgraded():
    return (HERE / "upgraded").exists()


def connect():
    return sqlite3.connect(HERE / "outbox.sqlite", timeout=60)


def note(effect):
    with (HERE / "effects").open("a") as file:
        file.write(f"{effect}\n")
    return effect


async def echo(task):
    return task.args


async def effect(task):
    return note(task.args)


async def hang(task):
    if not is_upgraded():
        note(f"{task.id} hangs")
        await asyncio.Event().wait()
    return task.args


async def postpone(task):
    if not is_upgraded():
        raise RetryIn("1h")
    return task.args


async def fail(task):
    if not is_upgraded():
        raise SkipRetry("not before the upgrade")
    return task.args


async def crash(task):
    if not is_upgraded():
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        os.kill(os.getpid(), signal.SIGSEGV)
    return task.args


async def append(task):
    return [task.prev_result(), await postpone(task)]


async def collect(task):
    return task.group_results()


async def text(task):
    return "x" * task.args


async def length(task):
    return len(task.prev_result())


async def total(task):
    return [sum(task.group_results()), len(task.args)]


async def report(task):
    note(f"{task.args}: {task.group_results() if task.args == 'group' else task.prev_result()}")


async def steps(task):
    charge = await task.step("charge", note, "charged")
    cursor, task.cursor = task.cursor, {"row": 7}
    task.progress(1, 2, "parcels")
    await task.sleep("an hour", "1h")
    return [charge, cursor, await task.step("ship", note, "shipped")]


async def context(task):
    if not is_upgraded():
        task.cursor = (date(2027, 3, 1), Decimal("1.50"))
        raise RetryIn("1h")
    return [repr(task.cursor), dict(task.headers)]


async def waits(task):
    results = await task.run("child", Group().add("effect", "of a child").add("echo", 2, delay="1h"))
    return [results, await task.wait_for("go", timeout="1d")]


async def binary(task: Task[bytes]):
    return task.args.hex()


async def failures(task):
    return [task.group_results(), sorted(task.group_failures())]


async def subtask(task):
    await task.step("work", note, task.args)
    return await postpone(task)


def _wait(task):
    """The wait that the task's arguments name; an awaitable in an async handler."""
    match task.args:
        case "sleep" | "early signal" | "failed child":
            return task.sleep("wait", "1h")
        case "long sleep":
            return task.sleep("wait", "30d")
        case "chain":
            return task.run("wait", _child(task, "child"))
        case "group":
            group = Group().add("effect", f"{task.id}: done").add_chain(_child(task, "child"))
            return task.run("wait", group)
        case "grandchild":
            return task.run("wait", Chain().then("middle", f"{task.id}: child"))
        case "signal" | "woken":
            return task.wait_for("go", timeout=None)
        case "signal in time":
            return task.wait_for("go", timeout="1d")
        case "timeout":
            return task.wait_for("go", timeout="1h")


def _child(task, name):
    return Chain().then("subtask", f"{task.id}: {name}")


def _failing_child(task):
    return Chain().then("effect", f"{task.id}: link").then("fail", discard=True)


async def middle(task):
    return await task.run("wait", Chain().then("subtask", task.args))


def sync_sleeper(task):
    task.step("before", note, f"{task.id}: before")
    if task.args == "failed child":
        try:
            task.run("failing", _failing_child(task))
        except TaskFailed:
            task.step("handled", note, f"{task.id}: handled")
    value = _wait(task)
    if task.args == "early signal":
        value = task.wait_for("go", timeout="1h")
    task.step("after", note, f"{task.id}: after")
    return None if task.args.endswith(("sleep", "failed child")) else value


async def async_sleeper(task):
    await task.step("before", note, f"{task.id}: before")
    if task.args == "failed child":
        try:
            await task.run("failing", _failing_child(task))
        except TaskFailed:
            await task.step("handled", note, f"{task.id}: handled")
    value = await _wait(task)
    if task.args == "early signal":
        value = await task.wait_for("go", timeout="1h")
    await task.step("after", note, f"{task.id}: after")
    return value


async def unawaited(task):
    await task.step("before", note, f"{task.id}: before")
    task.sleep("wait", "1h")
    await task.step("after", note, f"{task.id}: after")


async def cleaner(task):
    await task.step("before", note, f"{task.id}: before")
    try:
        await task.sleep("wait", "1h")
    finally:
        await task.step("after", note, f"{task.id}: after")


async def gatherer(task):
    async def nap(name, delay):
        await task.sleep(name, delay)

    await task.step("before", note, f"{task.id}: before")
    if task.args == "sleeps":
        waits = [nap("long", "1h"), nap("short", 0.01)]
    elif task.args == "bare sleeps":
        waits = [task.sleep("long", "1h"), task.sleep("short", 0.01)]
    else:
        waits = [task.wait_for("go", timeout="1d"), task.wait_for("never", timeout="1h")]
    if task.args in ("children", "task group"):
        waits += [task.run(name, _child(task, name)) for name in ("first", "second")]
    if task.args == "task group":
        async with asyncio.TaskGroup() as group:
            branches = [group.create_task(wait) for wait in waits]
        values = [branch.result() for branch in branches]
    else:
        values = await asyncio.gather(*waits)
    await task.step("after", note, f"{task.id}: after")
    return values


class Declined(Exception):
    def __init__(self, message, code):
        super().__init__(message)
        self.code = code


def _charge(task):
    note(f"{task.id}: charge")
    if not is_upgraded():
        raise Declined("no funds, zoë", 402) from KeyError("card")


def _mail(task):
    if not is_upgraded():
        raise SkipRetry("not before the upgrade")
    note(f"{task.id}: mail")


def sync_catcher(task):
    caught = None
    try:
        task.step("charge", _charge, task)
    except Declined as error:
        caught = [str(error), error.code, repr(error.__cause__)]
        task.step("cancel", note, f"{task.id}: cancel")
    if task.args == "sleeps":
        task.sleep("wait", "1h")
    task.step("mail", _mail, task)
    return caught


async def async_catcher(task):
    caught = None
    try:
        await task.step("charge", _charge, task)
    except Declined as error:
        caught = [str(error), error.code, repr(error.__cause__)]
        await task.step("cancel", note, f"{task.id}: cancel")
    if task.args == "sleeps":
        await task.sleep("wait", "1h")
    await task.step("mail", _mail, task)
    return caught


async def impatient(task):
    async def slow():
        note(f"{task.id}: slow")
        await asyncio.Event().wait()

    try:
        async with asyncio.timeout(0.2):
            await task.step("slow", slow)
    except TimeoutError:
        await task.sleep("wait", "1h")
    return "gave up"


def _late_child(task):
    return Chain().then("effect", f"{task.id}: late child", delay="30d")


async def racer(task):
    from chronosd import Signal

    child = _child(task, "child") if task.args["child"] else _late_child(task)
    options = {"stop": Signal("stop"), "go": Signal("go"), "child": child}
    winner = await task.first("race", options, timeout=task.args["timeout"])
    await task.step("after", note, f"{task.id}: after")
    if task.args["sleeps"]:
        await task.sleep("wait", "1h")
    return winner


def listener(task):
    lines = []
    while line := task.wait_for(f"line:{len(lines)}", signal="line", timeout="1d"):
        task.step(f"note:{len(lines)}", note, f"{task.id}: {line}")
        lines.append(line)
    return lines


async def picky(task):
    return await task.wait_for("go", timeout=None, type=dict)


async def branches(task):
    async def branch(name):
        value = await task.wait_for(name, timeout=None)
        await task.step(f"after {name}", note, f"{task.id}: {name}")
        return value

    return await asyncio.gather(*map(branch, task.args))


async def parent(task):
    await task.run("wait", _late_child(task))


async def time_limit(task):
    note(f"{task.args}: {round((task.deadline_at - time.time()) / 3600)} h")


async def talkative(task):
    if is_upgraded():
        return task.args
    task.progress(1, 2, "parcels", data=task.args)
    logging.getLogger("shop").warning("attempt %d for zoë", task.attempt)
    if task.attempt == 1:
        raise ValueError("the first failure")
    raise SkipRetry("the second failure")


async def turns(task):
    """Its steps end in the order of its arguments, and a replay does not call them."""
    ended = []

    async def work(name):
        while task.args[len(ended)] != name:  # noqa: ASYNC110 - nothing but the list may order the branches
            await asyncio.sleep(0.01)
        note(f"{task.id}: {name}")
        if name == "declined":
            raise Declined("no funds", 402)

    async def branch(name):
        with suppress(Declined):
            await task.step(name, work, name)
        ended.append(name)

    await asyncio.gather(*map(branch, sorted(task.args, reverse=True)))
    await task.wait_for("go", timeout=None)
    return ended


def hoarder(task):
    def load(size):
        note(f"{task.id}: {size}")
        return "x" * size

    texts = [task.step(f"load:{size}", load, size) for size in task.args]
    task.sleep("wait", "1h")
    return [text.count("x") for text in texts]


def _call_api(task):
    import httpx

    note(f"{task.id}: call")
    request = httpx.Request("GET", "https://api.example.com/orders")
    response = httpx.Response(429, headers={"Retry-After": "3600"}, json={"error": "slow down, zoë"})
    error = httpx.HTTPStatusError("too many requests", request=request, response=response)
    error.page = "x" * 20_000
    raise error


def _details(error):
    response, raised_in = error.response, traceback.extract_tb(error.__traceback__)[-1].name
    return [
        response.status_code,
        response.headers["Retry-After"],
        response.json(),
        len(error.page),
        raised_in,
    ]


def sync_caller(task):
    import httpx

    try:
        task.step("call", _call_api, task)
    except httpx.HTTPStatusError as error:
        task.step("throttled", note, f"{task.id}: throttled")
        task.sleep("wait", "1h")
        return _details(error)


async def async_caller(task):
    import httpx

    try:
        await task.step("call", _call_api, task)
    except httpx.HTTPStatusError as error:
        await task.step("throttled", note, f"{task.id}: throttled")
        await task.sleep("wait", "1h")
        return _details(error)


def sync_holder(task):
    task.step("reserve", note, f"{task.id}: reserve")
    try:
        task.wait_for("payment", timeout=None)
        task.step("ship", note, f"{task.id}: ship")
    finally:
        task.step("release", note, f"{task.id}: release")
        if task.args["sleeps"]:
            task.sleep("grace", "1h")
        task.step("notify", note, f"{task.id}: notify")


async def async_holder(task):
    await task.step("reserve", note, f"{task.id}: reserve")
    try:
        await task.wait_for("payment", timeout=None)
        await task.step("ship", note, f"{task.id}: ship")
    finally:
        await task.step("release", note, f"{task.id}: release")
        if task.args["sleeps"]:
            await task.sleep("grace", "1h")
        await task.step("notify", note, f"{task.id}: notify")


async def thread_sleeper(task):
    await task.step("before", note, f"{task.id}: before")
    await asyncio.to_thread(task.sleep, "wait", "1h")
    await task.step("after", note, f"{task.id}: after")


def compensator(task):
    try:
        task.step("charge", _charge, task)
    except Declined as error:
        task.step("release", note, f"{task.id}: release")
        raise SkipRetry("declined") from error


async def failing_holder(task):
    await task.step("reserve", note, f"{task.id}: reserve")
    try:
        await task.wait_for("payment", timeout=None)
    except asyncio.CancelledError:
        await task.step("release", note, f"{task.id}: release")
        await task.step("mail", _mail, task)
        raise


def _call_sdk(task):
    import httpx

    note(f"{task.id}: call")
    error = Declined("too many requests", 429)
    error.headers = httpx.Headers({"X-Request-Id": "req-7"})
    error.response = httpx.Response(429, headers={"Retry-After": "3600"}, text="x" * 10_000)
    raise error


def body_reader(task):
    try:
        task.step("call", _call_sdk, task)
    except Declined as error:
        task.step("throttled", note, f"{task.id}: throttled")
        task.sleep("wait", "1h")
        return [
            error.headers["X-Request-Id"],
            error.response.headers["Retry-After"],
            len(error.response.text),
        ]


async def _pay_slowly(task):
    note(f"{task.id}: pay")
    await asyncio.Event().wait()


async def slow_payer(task):
    try:
        await task.step("pay", _pay_slowly, task)
    except asyncio.CancelledError:
        await task.step("refund", note, f"{task.id}: refund")
        raise


def _invoice(task):
    note(f"{task.id}: invoice")
    return {"due": date(2027, 3, 1), "lines": (Decimal("1.50"), b"%\xff")}


def invoicer(task):
    invoice = task.step("invoice", _invoice, task)
    task.sleep("wait", "1h")
    return repr(invoice)


async def fan_out(task):
    children = (task.run(f"child {number}", _child(task, number)) for number in range(task.args))
    return await asyncio.gather(*children)


async def refused(task):
    if not is_upgraded():
        raise RateLimited("1h")
    return note(task.id)


class Patch(BaseModel):
    name: str | None = None
    email: str | None = None


async def patch(task: Task[Patch]):
    return task.args.model_dump(exclude_unset=True)


def _charge_with_a_secret(task):
    note(f"{task.id}: charge")
    raise Declined("declined by https://shop:hunter2@bank.example.com/", 402)


def _poll():
    if not is_upgraded():
        raise RetryIn("1h", charge=False)


def _fail_for_an_hour():
    if not is_upgraded():
        raise RetryIn("1h")


def late_refunder(task):
    try:
        task.step("charge", _charge_with_a_secret, task)
    except Declined as error:
        code = error.code
    task.step("refund", note, f"{task.id}: refund")
    task.step("mail", _fail_for_an_hour)
    return code


def poller(task):
    try:
        task.step("poll", _poll)
    finally:
        task.step("release", note, f"{task.id}: release, {is_upgraded()}")


def _say_words(task):
    note(f"{task.id}: words")
    for number in (1, 2):
        task.emit({"word": number})


def narrator(task):
    yield "zoë"
    task.step("words", _say_words, task)
    task.sleep("wait", "1h")
    yield "the end"


async def pager(task):
    for page in range(3):
        await task.step(f"page:{page}", task.emit, page)


def fallback(task):
    try:
        task.step("charge", _charge, task)
    except Declined as error:
        code = error.code
        task.step("second provider", note, f"{task.id}: second provider")
    if not is_upgraded():
        raise ConnectionError("the database is away")
    return code


async def unanswered(task):
    answer = await task.wait_for("go", timeout=0.01)
    await task.sleep("pause", "1h")
    return answer or "timed out"
