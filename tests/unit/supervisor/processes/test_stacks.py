"""Where a worker is: threads and coroutines, as they are logged and kept with a task."""

import asyncio
import os
import threading
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from chronosd.handlers.frames import MAX_STACK
from chronosd.supervisor.processes import stacks as processes
from chronosd.supervisor.processes.stacks import (
    Stacks,
    handler_threads,
    is_of_thread,
    stack_for_task,
)
from chronosd.worker.execution import stacks as suspended
from chronosd.worker.execution.current_handler import stepped

DUMP = """\
Thread 0x00007f01 (most recent call first):
  File "/site/chronosd/worker/execution/threads.py", line 221 in handler_thread_1
  File "/usr/lib/python3.11/threading.py", line 982 in run

Thread 0x00007f02 (most recent call first):
  File "/app/handlers.py", line 9 in hang
  File "/site/chronosd/worker/execution/execute.py", line 372 in _run_sync
  File "/site/chronosd/worker/execution/threads.py", line 221 in handler_thread_2
  File "/usr/lib/python3.11/threading.py", line 1002 in _bootstrap

Current thread 0x00007f04 (most recent call first):
  File "/site/chronosd/worker/process/main.py", line 87 in run
  File "/site/chronosd/worker/process/main.py", line 60 in run
  File "/site/chronosd/supervisor/processes/fork.py", line 171 in _be_child
Thread 0x00007f05 (most recent call first):
  File "/app/handlers.py", line 12 in slow
"""


@pytest.fixture
def stacks() -> Iterator[Stacks]:
    one = Stacks.create("test")
    yield one
    one.close()


def test_threads_that_wait_for_work_are_left_out(stacks: Stacks) -> None:
    os.write(stacks.fd, DUMP.encode())
    shown = stacks.read()
    assert shown.endswith(
        '87, in run\nThread 0x00007f05 (most recent call last):\n  File "/app/handlers.py", line 12, in slow'
    ), "how the worker was forked is left out, and nothing else"
    assert "0x00007f01" not in shown
    stacks.clear()
    os.write(stacks.fd, b"Fatal Python error: Segmentation fault\n\n\xff")
    assert stacks.read() == "Fatal Python error: Segmentation fault\n\n\\xff"


def test_stacks_are_shown_as_python_prints_them(stacks: Stacks, tmp_path: Path) -> None:
    """The newest call came first, without its line of code."""
    code = tmp_path / "handlers.py"
    code.write_text("def slow():\n    time.sleep(60)\n")
    frames = f'  File "{code}", line 2 in slow\n  File "/gone.py", line 1 in f\n  ...\n'
    dump = f"Stack (most recent call first):\n{frames}"
    os.write(stacks.fd, dump.encode())
    shown = f'  ...\n  File "/gone.py", line 1, in f\n  File "{code}", line 2, in slow\n    time.sleep(60)'
    assert stacks.read() == f"Stack (most recent call last):\n{shown}"
    assert processes.innermost(stacks.read()) == f" ({code}:2)"
    code.write_text("def slow():\n    time.sleep(1)\n")
    assert stacks.read().endswith("time.sleep(1)"), "a supervisor outlives many versions of a file"


def test_the_thread_that_has_crashed_is_told_by_its_stack(stacks: Stacks) -> None:
    os.write(stacks.fd, DUMP.encode())
    shown = stacks.read()
    assert handler_threads(shown) == [2]
    assert is_of_thread(shown)
    assert not is_of_thread(shown.partition("Current")[2])


def test_a_task_keeps_its_own_part_of_the_stacks_from_the_handler_on(stacks: Stacks) -> None:
    os.write(stacks.fd, DUMP.encode())
    hang = 'Thread 0x00007f02 (most recent call last):\n  File "/app/handlers.py", line 9, in hang'
    assert stack_for_task(stacks.read(), 2) == hang
    waiting = (
        'Task a of kind k, waiting (most recent call last):\n  File "/app/handlers.py", line 3, in waits'
    )
    assert stack_for_task(f"{waiting}\n\n{stacks.read()}", None) == waiting
    fault = f"Fatal Python error: Segmentation fault\n\n{hang}"
    assert stack_for_task(fault, 2) == fault
    many = "Thread 1 (most recent call last):\n" + "\n".join(
        f'  File "/é{n}.py", line {n}, in f' for n in range(500)
    )
    kept = stack_for_task(many, None)
    assert len(kept.encode()) <= MAX_STACK
    assert kept.startswith('Thread 1 (most recent call last):\n  ...\n  File "/é')
    assert kept.endswith('  File "/é499.py", line 499, in f')


@pytest.mark.parametrize(
    "appendix",
    [
        "Current thread's C stack trace (most recent call first):\n"
        + '  Binary file "/usr/bin/python3.14", at _PyEval_EvalFrameDefault+0x4a [0x55b01ecd84eb]\n' * 32,
        "Extension modules: " + "scipy.sparse.csgraph._shortest_path, " * 150 + "uvloop.loop (total: 151)\n",
    ],
    ids=["c-stack", "extension-modules"],
)
def test_the_stack_of_a_crash_ends_with_the_handler(stacks, appendix):
    title = "Fatal Python error: Segmentation fault\n\nStack (most recent call {}):\n"
    dump = title.format("first") + f'  File "/app/handlers.py", line 9 in crash\n\n{appendix}'
    os.write(stacks.fd, dump.encode())
    frame = '  File "/app/handlers.py", line 9, in crash'
    assert stack_for_task(stacks.read(), None) == title.format("last") + frame


async def innermost() -> None:
    await asyncio.Event().wait()


async def handler() -> None:
    await innermost()


async def outermost() -> None:
    await stepped(handler(), memoryview(bytearray(64)), 1)


def run_of(entry: str, aio: asyncio.Task[None] | None) -> Any:
    message = SimpleNamespace(id=f"id-{entry}", kind="mail:send", queue="default")
    return SimpleNamespace(aio=aio, entry=entry.encode(), message=message)


def test_a_coroutine_that_waits_is_shown_down_to_what_it_waits_in() -> None:
    async def show() -> tuple[str, str, str]:
        task = asyncio.create_task(outermost())
        await asyncio.sleep(0)
        runs = [run_of("1-0", task), run_of("2-0", task), run_of("3-0", None)]
        shown = (
            suspended.stacks(runs, [("default", "1-0")]),
            suspended.stacks(runs, ()),
            suspended.stacks(runs, [("other", "1-0")]),
        )
        task.cancel()
        return shown

    one, every, none = asyncio.run(show())
    names = [line.rpartition(" in ")[2] for line in one.splitlines() if line.startswith("  File")]
    assert names[0] == "wait"
    assert [name for name in names if name in ("innermost", "handler", "outermost")] == [
        "innermost",
        "handler",
        "outermost",
    ]
    assert one.startswith("Task id-1-0 of kind mail:send, waiting (most recent call first):\n")
    assert every.count("Task id-") == 2
    assert "Thread" not in one
    assert none == ""


def test_every_other_thread_is_shown_where_all_are_asked_for() -> None:
    over = threading.Event()
    thread = threading.Thread(target=over.wait, name="handler-7")
    thread.start()
    try:
        shown = suspended.stacks([], ())
    finally:
        over.set()
        thread.join()
    assert "Thread handler-7 (most recent call first):\n" in shown
    assert " in wait\n" in shown
    assert "MainThread" not in shown, "the thread that asks has said where it is"


def test_a_slow_worker_is_waited_for_until_its_stacks_are_complete(monkeypatch):
    monkeypatch.setattr(processes, "_ANSWER_S", 600.0)
    stacks, child = Stacks.create("test"), SimpleNamespace(send=lambda signum: None)
    stacks.ask_all(child)
    for part, is_partial in ((b"", True), (b"Stack:\n  File ", True), (b'"a", line 1 in f\n', False)):
        os.write(stacks.fd, part)
        assert [stacks.awaits_dump(), stacks.awaits_dump()] == [True, is_partial]
    assert stacks.awaits_loop(beat_age_s=0.1)
    assert not stacks.awaits_loop(beat_age_s=5.0), "a blocked loop adds nothing"
    os.write(stacks.fd, b"\n")
    assert not stacks.awaits_loop(beat_age_s=0.1)
    stacks.ask_all(child)
    assert [stacks.awaits_dump(), stacks.awaits_dump()] == [True, True]
    monkeypatch.setattr(processes, "_ANSWER_S", 0.0)
    assert not stacks.awaits_dump(), "a worker that never answers"
    stacks.close()
