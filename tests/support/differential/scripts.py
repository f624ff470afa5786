"""Random tasks that fail, are retried, expire and are cancelled. They must run in the test's process."""

import random
import time
from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import Any

from chronosd import Chain, Client, RetryIn, Signal, SkipRetry, TaskFailed, current_task, handler
from tests.support.waiting import LONG_S

_ACTIONS = {
    "step": 5,
    "raise": 3,
    "postpone": 2,
    "postpone freely": 2,
    "sleep": 3,
    "time out": 2,
    "signal": 2,
    "child": 3,
    "race": 4,
    "cursor": 1,
    "reject": 0.5,
    "sleep until cancelled": 1,
    "postpone until cancelled": 2,
}
_BACKOFF = {"base": "10ms", "cap": "50ms"}

_effects: dict[int, list[Any]] = defaultdict(list)


def generate(seed: int) -> tuple[list[tuple[str, int]], bool, dict[str, Any]]:
    """Returns a task's actions, each with a number, whether it has a clean-up, and its options."""
    draw = random.Random(seed)
    actions = draw.choices([*_ACTIONS], [*_ACTIONS.values()], k=draw.randint(1, 4))
    options = {
        "max_retry": draw.choice((0, 1, 3, 9)),
        "delay": draw.choice((None, "20ms")),
        "expires": draw.choice((None, "30m")),
        "discard": draw.random() < 0.2,
    }
    return [(action, draw.randrange(3)) for action in actions], draw.random() < 0.4, options


def _act(seed: int, name: str, failures: int = 0, error: Callable[[str], Exception] = ValueError) -> str:
    _effects[seed].append((name, current_task().retried))
    if sum(effect[0] == name for effect in _effects[seed]) <= failures:
        raise error(name)
    return name


@handler("script:child", retry=_BACKOFF)
def child(seed: int, name: str, failures: int) -> str:
    return _act(seed, name, failures)


@handler("script:parent", retry=_BACKOFF, retention="1h")
def parent(seed: int) -> list[Any]:
    actions, has_clean_up, _ = generate(seed)
    try:
        return [_perform(seed, f"{action} {index}", number) for index, (action, number) in enumerate(actions)]
    finally:
        if has_clean_up:
            current_task().step("clean up", _act, seed, "clean up", seed % 2)


FUNCTIONS = (child, parent)


def _perform(seed: int, name: str, number: int) -> Any:
    task = current_task()

    def subtask(failures: int, delay: str) -> Chain:
        return Chain().then(child.bind(seed, name, failures), max_retry=1, delay=delay)

    match name.rpartition(" ")[0]:
        case "step":
            return task.step(name, _act, seed, name, number)
        case "raise" if task.retried <= number:
            raise KeyError(name)
        case "postpone":
            return task.step(name, _act, seed, name, number, lambda reason: RetryIn(0, reason))
        case "postpone freely":
            return task.step(name, _act, seed, name, number, lambda reason: RetryIn(0, reason, charge=False))
        case "sleep":
            task.sleep(name, number * 0.0333)
        case "time out":
            return task.wait_for(name, timeout=number * 0.0333)
        case "signal":
            return task.wait_for(name, timeout="1h")
        case "child":
            try:
                return task.run(name, subtask(number, "20ms"))
            except TaskFailed as failure:
                return failure.error
        case "race":  # won by the child, by the signal, or by the timeout
            options = {"child": subtask(1, "1h" if number else "20ms")}
            options["signal"] = Signal(f"signal for {name}" if number == 1 else "never")
            return task.first(name, options, timeout="30ms" if number == 2 else "2h")
        case "cursor":
            task.cursor = name
        case "reject":
            raise SkipRetry(name)
        case "sleep until cancelled":
            task.sleep(name, "1h")
        case "postpone until cancelled":
            raise RetryIn("1h", name, charge=bool(number))
    return None


def histories(client: Client, seeds: Iterable[int], pause: Callable[[], None]) -> dict[int, list[Any]]:
    """Runs each seed's task to its end, and returns its effects, what it was seen to await, and its end."""
    _effects.clear()
    running = {seed: client.enqueue(parent.bind(seed), **generate(seed)[2]) for seed in seeds}
    found: dict[int, list[Any]] = {seed: [] for seed in running}
    until = time.monotonic() + LONG_S
    while running:
        assert time.monotonic() < until, f"the tasks of these seeds never end: {[*running]}"
        pause()
        for seed, task in [*running.items()]:
            status = client.status(task)
            if status.done or status.state is None:
                found[seed] += [status.state, status.result, status.error, _effects[seed]]
                del running[seed]
            elif not status.cancel_requested:
                _react(client, task, status, found[seed])
    return found


def _react(client: Client, task: Any, status: Any, history: list[Any]) -> None:
    """Sends the signal that a task awaits, or cancels a task that would wait for an hour."""
    waits = sorted((wait.kind, wait.name, wait.signal) for wait in status.waits)
    if waits and waits in history:
        return
    if signals := [signal for _, _, signal in waits if signal.startswith("signal")]:
        history.append(waits)
        client.signal(task, signals[0], "sent")
    elif "until cancelled" in f"{waits} {status.error}" and "cancel" not in history:
        history += [waits, "cancel"]
        client.cancel(task)
