"""Gives each attempt its own figures in pyplot, so that tasks cannot draw on each other's charts.

A handler's helper shares the attempt's figures, if it is a thread that the attempt has started or a call that
it has submitted to a ``ThreadPoolExecutor``. Importing this module installs the patches.
"""

import threading
from collections import OrderedDict
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import wraps
from typing import Any
from weakref import WeakKeyDictionary

from matplotlib._pylab_helpers import Gcf

from chronosd.handlers import libraries
from chronosd.task import Task, running_task

type _Figures = OrderedDict[Any, Any]

_of_process: _Figures = Gcf.figs
_of_attempts: WeakKeyDictionary[Task[Any], _Figures] = WeakKeyDictionary()
_of_threads: WeakKeyDictionary[threading.Thread, _Figures] = WeakKeyDictionary()
_latest = _of_process
_start = threading.Thread.start
_submit: Callable[..., Future[Any]] = ThreadPoolExecutor.submit


def _figures() -> _Figures:
    """Returns the open figures of the calling code, with the current figure last."""
    global _latest
    task = running_task.get()
    if libraries.runs_one_task:  # every thread works for the same task, which may use the imports' figures
        if task is not None:
            if task not in _of_attempts:
                _of_attempts[task] = _of_process.copy()
            _latest = _of_attempts[task]
        return _latest
    if task is not None:
        return _of_attempts.setdefault(task, OrderedDict())
    return _of_threads.get(threading.current_thread(), _of_process)


class _CurrentFigures:
    def __get__(self, *_: object) -> _Figures:
        return _figures()


@wraps(_start)
def _start_as_helper(self: threading.Thread) -> None:
    _of_threads[self] = _figures()
    _start(self)


@wraps(_submit)
def _submit_as_helper(
    self: ThreadPoolExecutor, func: Callable[..., Any], /, *args: Any, **kwargs: Any
) -> Future[Any]:
    if any(
        cls.__name__ == "InterpreterPoolExecutor" for cls in type(self).__mro__
    ):  # it pickles the function
        return _submit(self, func, *args, **kwargs)
    figures = _figures()

    def call() -> Any:
        thread = threading.current_thread()
        _of_threads[thread] = figures
        try:
            return func(*args, **kwargs)
        finally:
            del _of_threads[thread]

    return _submit(self, call)


Gcf.figs = _CurrentFigures()  # type: ignore[assignment, unused-ignore]  # matplotlib is optional
threading.Thread.start = _start_as_helper  # type: ignore[method-assign]
ThreadPoolExecutor.submit = _submit_as_helper  # type: ignore[method-assign, assignment]
