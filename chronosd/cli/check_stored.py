"""``chronosd check --stored``: the part that runs beside the imported code, and the part that prints."""

from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import asdict
from typing import Any

import click
from rich.console import Console
from rich.progress import Progress

from chronosd.broker.admin.inspect import queue_names
from chronosd.broker.connection.runners import sync_runner
from chronosd.broker.keys import Namespace
from chronosd.cli.check_unserved import UnservedQueue, unserved_queues
from chronosd.cli.toolkit import failure
from chronosd.cli.toolkit.options import find_server
from chronosd.cli.toolkit.output import note, print_json, shown
from chronosd.config.schema import Config
from chronosd.errors import ChronosError
from chronosd.handlers.loading.fit import UNCHECKED, Fit, Misfit
from chronosd.handlers.loading.load import Registry
from chronosd.wording import first_names


def check_stored(
    config: Config,
    registry: Registry,
    note_progress: Callable[[], None],
    skip: list[str],
    **server_options: Any,
) -> dict[str, Any]:
    """Reads all stored work of the configured queues, and returns the report."""
    fit, console = Fit(config, registry.handlers, skip), Console(stderr=True)
    try:
        server = find_server(str(config.path), **server_options)
        with (
            closing(sync_runner(server.url, server.password)) as runner,
            Progress(console=console, transient=True, disable=not console.is_terminal) as progress,
        ):
            namespace = Namespace(server.namespace, runner.target.is_cluster)
            bar = progress.add_task("reading", total=None)

            def show(fit: Fit) -> None:
                note_progress()
                progress.update(bar, completed=fit.read, total=fit.total)

            if not (names := runner.drive(queue_names(namespace))):  # a wrong server must not pass
                raise ChronosError(
                    f"this server has no queues in the namespace {namespace.prefix!r}; check the URL and the"
                    " namespace, or omit --stored before the first deployment"
                )
            fit.scan(runner, namespace, on_page=show)
            others = [name for name in names if name not in fit.queues]
            unserved = unserved_queues(config, runner, namespace, others)
    except ChronosError as error:
        return {"error": failure.explain(error), "code": failure.code_of(error)}
    misfits = sorted(
        fit.misfits.values(), key=lambda misfit: (not misfit.is_error, -sum(misfit.counts.values()))
    )
    return {
        "ok": not any(misfit.is_error for misfit in misfits)
        and not any(queue.is_error for queue in unserved),
        "read": fit.read,
        "unchecked": {sort: counts.total() for sort, counts in fit.unchecked.items()},
        "unchecked_names": {sort: dict(counts.most_common()) for sort, counts in fit.unchecked.items()},
        "other_queues": others,
        "unserved": [asdict(queue) for queue in unserved],
        "misfits": [asdict(misfit) for misfit in misfits],
    }


def print_stored(report: dict[str, Any], warnings: Sequence[str], as_json: bool) -> int:
    """Prints a report of `check_stored`, and returns the exit code."""
    if "error" in report:
        return failure.say([report["error"]], report["code"])
    if as_json:
        print_json(report | {"warnings": warnings})
        return int(not report["ok"])
    for warning in warnings:
        note(f"warning: {warning}")
    for misfit in (Misfit(**fields) for fields in report["misfits"]):
        click.echo(f"{'error' if misfit.is_error else 'warning'}: {shown(misfit)}")
    unserved = [UnservedQueue(**fields) for fields in report["unserved"]]
    for queue in unserved:
        if queue.is_error:
            click.echo(f"error: {shown(queue.error)}")
    if others := [str(queue) for queue in unserved if not queue.is_error]:
        click.echo(f"not read, because this file does not serve them: {shown(first_names(others, 10))}")
    for sort, counts in report["unchecked_names"].items():
        names = [f"{name} ({count})" for name, count in counts.items()]
        click.echo(f"not checked: {UNCHECKED[sort]}: {shown(first_names(names, 10))}")
    verdict = "no errors" if report["ok"] else "errors found"
    click.echo(f"read {report['read']} tasks and schedules: {verdict}")
    return int(not report["ok"])
