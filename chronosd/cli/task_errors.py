"""``chronosd task errors``: why tasks were archived, and the commands that run those of one reason again."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from shlex import quote
from typing import TYPE_CHECKING, Any

import click

from chronosd.cli.arguments import check_queues, parse_since, since_option
from chronosd.cli.options import Server, complete_queues, json_option, server_options, server_words
from chronosd.cli.output import Progress, note, print_json, relative, shown
from chronosd.config.levels import named_queue_of
from chronosd.wording import counted

if TYPE_CHECKING:
    from chronosd.client.inspector import Inspector, Reason, Reasons

_DAY_S = 86_400.0
_MOST_LISTED = 20


@click.command("errors", short_help="Group archived tasks by their error.")
@click.argument("queue", required=False, shell_complete=complete_queues)
@since_option
@server_options
@json_option
def errors(queue: str | None, since: str | None, server: Server, as_json: bool) -> None:
    """Shows why tasks were archived, in QUEUE or in all queues.

    Tasks of one kind with similar errors are counted together; `…` stands for the words that differ. Below
    each reason are the commands to show its newest task, to run it again, and to run or delete all tasks.

    Only the newest 20,000 tasks are read.

    \b
    Examples:
      chronosd task errors
      chronosd task errors mail --since 24h
    """
    progress = Progress("read", is_quiet=as_json)
    with server.inspector() as inspector:
        if queue is not None:
            check_queues(server, inspector, [queue])
        queues = _by_level(server, inspector, queue)
        read = list(_read(inspector, queues, parse_since(inspector, since), progress))
        now = inspector.server_time()
    progress.end()
    reasons = sorted((one for part in read for one in part.all), key=lambda one: -one.count)
    seen, total = sum(one.seen for one in read), sum(one.total for one in read)
    if as_json:
        print_json({"read": seen, "archived": total, "reasons": [_facts(one, now) for one in reasons]})
        return
    for one in reasons[:_MOST_LISTED]:
        _print(one, now)
    if more := reasons[_MOST_LISTED:]:
        tasks = counted(sum(one.count for one in more), "task")
        click.echo(f"{counted(len(more), 'more reason')} with {tasks}; --json lists them")
    note(f"read {seen} of {counted(total, 'archived task')}")


def _by_level(server: Server, inspector: Inspector, queue: str | None) -> dict[str, str]:
    """The queues to read, each with the name under which it is shown.

    The priorities of a queue are counted together, because the printed commands act on all of them.
    """
    if queue is not None:
        return dict.fromkeys(server.levels_of(queue), queue)
    config = server.config
    return {
        level: level if config is None else named_queue_of(config, level) for level in inspector.queue_names()
    }


def _read(
    inspector: Inspector, queues: Mapping[str, str], since: float | None, progress: Progress
) -> Iterator[Reasons]:
    from chronosd.broker.admin.reasons import Reasons, share_out

    # a key of a wrong type counts as empty, and must not hide the errors of other queues
    archived = {one.queue: one.archived for one in inspector.stats_of(queues) if one.archived}
    joined = {name: Reasons(name) for name in queues.values()}
    for queue, newest in share_out(archived).items():
        reasons = Reasons(queue, since=since, newest=newest, into=joined[queues[queue]])
        seen, is_more = 0, True
        while is_more:
            is_more = inspector.read_reasons(reasons)
            progress.add(reasons.seen - seen)
            seen = reasons.seen
        yield reasons
    yield from joined.values()


def _facts(one: Reason, now: float) -> dict[str, Any]:
    return {
        "queue": one.queue,
        "kind": one.kind,
        "error": one.error,
        "reason": one.name,
        "count": one.count,
        "last_24h": one.count_since(now - _DAY_S),
        "newest_at": one.times[-1],
        "sample": one.sample,
    }


def _print(one: Reason, now: float) -> None:
    recent = one.count_since(now - _DAY_S)
    age = relative(one.times[-1], now)
    task = f"{quote(one.queue)} {quote(one.sample)}{server_words()}"
    click.echo(
        f"queue {one.queue}, kind {shown(one.kind) or '-'}: {counted(one.count, 'task')},"
        f" {recent} in the last 24h, newest {age}"
    )
    click.echo(f"  {shown(one.error)}")
    click.echo(f"  show one:  chronosd task show {shown(task)}")
    click.echo(f"  run one:   chronosd task run {shown(task)}")
    if one.name:
        reason = f"{quote(one.queue)} --reason {one.name}{server_words()}"
        click.echo(f"  run all:   chronosd task run-all {shown(reason)}")
        click.echo(f"  delete:    chronosd queue purge {shown(reason)}")
    click.echo()
