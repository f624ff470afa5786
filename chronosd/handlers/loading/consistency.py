"""Checks that the loaded handlers and middleware fit each other and chronos.yaml."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from chronosd.config.schedule_times import end_problem, time_problem
from chronosd.errors import EnqueueError, InvalidPayload
from chronosd.handlers.handler import Handler, Middleware
from chronosd.handlers.outcome import UnknownArguments
from chronosd.handlers.signature import is_async
from chronosd.values.payload import encode_args
from chronosd.values.writers import check_comparable, writers_of
from chronosd.wording import did_you_mean, first_names

if TYPE_CHECKING:
    from chronosd.config.schema import Config


@dataclass(frozen=True, slots=True)
class Consistency:
    """The checks of an application whose imports have succeeded."""

    config: Config
    handlers: Mapping[str, Handler]
    middleware: Sequence[Middleware]
    middleware_forms: Sequence[tuple[str, bool]]
    """The import path of each middleware in chronos.yaml, and whether it is async."""
    problem: Callable[[str, str], None]
    """Records a problem; it gets the key of chronos.yaml and the text."""
    warnings: list[str]

    def check_overrides(self) -> None:
        """Reports each kind that has settings under ``handlers``, but no handler."""
        for kind in self.config.handlers:
            if kind not in self.handlers:
                hint = did_you_mean(kind, self.handlers) or "; list its module, or set its import key"
                self.problem(f"handlers.{kind}", f"no function declares this kind{hint}")

    def check_middleware(self) -> None:
        """Reports the handlers whose form, sync or async, has fewer middleware than the other form.

        Counting matters, because a timer in both forms would hide a tenant's middleware in only one.
        """
        forms = [is_async(layer) for layer in self.middleware]
        skipping = [
            handler
            for handler in self.handlers.values()
            # An adapted library has its own hooks, and its tasks are all sync.
            if forms.count(handler.is_async) < forms.count(not handler.is_async) and not handler.is_adapted
        ]
        if skipping:
            form, other = ("async", "sync") if skipping[0].is_async else ("sync", "async")
            start, wait = ("async def", "await ") if skipping[0].is_async else ("def", "")
            paths = [path for path, is_it in self.middleware_forms if is_it != skipping[0].is_async]
            self.problem(
                "middleware",
                f"there are more {other} than {form} entries, and the {other} {first_names(paths, 10)} cannot"
                f" run around the {form} {first_names([handler.source for handler in skipping], 3)}; for each"
                f" one that has no {form} form yet, write and list one that does the same work. Only if"
                " these handlers do not need that work, list"
                f" `{start} passing(task, call_next): return {wait}call_next(task)` instead",
            )

    def check_compared_arguments(self) -> None:
        """Reports each handler that declares ``unique`` or ``debounce``, but has an encrypted argument.

        The tasks of one schedule do match, so a kind with a schedule is rejected only in a call.
        """
        scheduled = {schedule.kind for schedule in self.config.schedules.values()}
        for kind, handler in self.handlers.items():
            own = handler.declaration
            options = own.kind.options if own and not (own.schedules or kind in scheduled) else {}
            if options.keys() & {"unique", "debounce"}:
                writers = writers_of(handler.hints)
                encrypted = (place or name for name in writers for place in writers[name].encrypted)
                try:
                    check_comparable(options, encrypted)
                except EnqueueError as error:
                    self.problem("django" if self.config.django else "handlers", f"kind {kind}: {error}")

    def check_declared_queues(self) -> None:
        """Reports each schedule or ``on_dead_letter`` that omits ``queue`` although its kind declares one.

        Such tasks would go to the queue ``default``. ``declarations: false`` turns the check off.
        """
        config = self.config
        entries = {f"schedules.{name}": schedule for name, schedule in config.schedules.items()}
        for path, kind, queue in config.enqueued if config.declarations else ():
            entry = entries.get(path, config.on_dead_letter)
            own = self.handlers[kind].declaration if kind in self.handlers else None
            wanted = own.kind.queue if own else None
            # The declared queue cannot be filled in: the CLI finds a schedule by the queue in chronos.yaml.
            if entry and "queue" not in entry.model_fields_set and wanted not in (None, queue):
                self.problem(path, f"kind {kind} declares the queue {wanted}; add `queue: {wanted}`")

    def check_schedules(self) -> None:
        """Reports each schedule in chronos.yaml whose times are refused, or whose arguments do not fit."""
        for name, schedule in self.config.schedules.items():
            if problem := time_problem(schedule.rule):
                self.problem(f"schedules.{name}.{'start' if schedule.start else 'cron'}", problem)
            elif problem := end_problem(schedule):
                self.problem(f"schedules.{name}.end", problem)
            if handler := self.handlers.get(schedule.kind):
                try:
                    handler.validate(encode_args(schedule.args))
                except (InvalidPayload, UnknownArguments) as error:
                    path = f"schedules.{name}.args"
                    # A refusal would keep a running daemon from replacing its workers.
                    if isinstance(error, InvalidPayload) and error.may_fit_later:
                        self.warnings.append(f"{self.config.where(path)}: {path}: {error}")
                    else:
                        self.problem(path, str(error))

    def check_listed_kinds(self) -> None:
        """Reports each kind under ``http.enqueue`` whose handler or queue is not in the configuration."""
        queues = self.config.all_queues
        for kind, entry in self.config.http.enqueue.items() if self.config.http else ():
            path = f"http.enqueue.{kind}"
            if kind not in self.handlers:
                self.problem(path, f"no handler for this kind{did_you_mean(kind, self.handlers)}")
                continue
            own = self.handlers[kind].declaration
            queue = entry.queue or (own.kind.queue if own else None) or "default"
            if entry.queue is None and own and (own.is_adapted or own.is_django):
                library = "Django" if own.is_django else "Celery"
                self.problem(path, f"requires queue, because the console cannot read {library}'s routes")
            elif queue not in queues:
                hint = did_you_mean(queue, queues) or f"; set queue to one of {first_names(list(queues), 5)}"
                self.problem(f"{path}.queue", f"queue {queue!r} is not in this configuration{hint}")
