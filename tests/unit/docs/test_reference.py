"""The reference pages of the manual list what the code has, and nothing else."""

import re

import pytest

from chronosd import Inspector, State, headers, inspector, tracebacks
from chronosd.broker import message
from chronosd.broker.keys import MAX_NAME
from chronosd.broker.tasks import task_log, workflow
from chronosd.client import draft, workflows
from chronosd.client.workflows import drafts as workflow_drafts
from chronosd.config import fields, load
from chronosd.handlers import frames, outcome
from chronosd.handlers.durable import ledger, step_errors
from chronosd.handlers.loading import report
from chronosd.handlers.output import attempt
from chronosd.values import payload, payload_checks
from tests.support.manual.documents import DOCUMENTS, blocks
from tests.support.manual.reference import tables, updated

HOW = "run `python -m tests.support.manual.reference`, then describe the new rows in chronosd/docs/{}.md"


def test_the_reference_tables_match_the_code():
    for name, sections in tables().items():
        page = DOCUMENTS[name]
        assert page.splitlines() == updated(page, sections).splitlines(), HOW.format(name)
        assert [row for row in page.splitlines() if row.endswith("` |  |")] == [], HOW.format(name)
        assert all(sections.values())


@pytest.mark.parametrize(
    ("heading", "names"), [("### Inspector", dir(Inspector)), ("## chronosd.inspector", inspector.__all__)]
)
def test_the_tables_of_the_inspector_name_each_member_and_type(heading, names):
    table = DOCUMENTS["api"].partition(f"\n{heading}\n")[2].partition("\n|")[2].partition("\n\n")[0]
    public = [name for name in names if not name.startswith("_") and name != "Inspector"]
    assert sorted(re.findall(r"`(\w+)`", table)) == sorted(public)


def test_an_update_keeps_descriptions_and_order_and_follows_the_code():
    head = "## Things\n\n| name | purpose |\n|---|---|\n"
    page = f"{head}| `b(x)` | by hand |\n| `gone` | old |\n| `a` | also by hand |\n\nText.\n"
    rows = {"`a`": "generated", "`b(x, y=)`": "generated", "`new`": "generated"}
    assert updated(page, {"Things": rows}) == (
        f"{head}| `b(x, y=)` | by hand |\n| `a` | also by hand |\n| `new` | generated |\n\nText.\n"
    )


@pytest.mark.parametrize(
    ("item", "limit"),
    [
        ("arguments", f"`max_payload`: {draft.DEFAULT_MAX_PAYLOAD >> 20} MiB by default"),
        ("nesting of a value", f"{payload_checks.MAX_DEPTH} levels"),
        ("result", f"{payload.MAX_RESULT_BYTES >> 20} MiB"),
        ("headers", f"{headers.MAX_BYTES >> 10} KiB"),
        ("queue name", f"{MAX_NAME} bytes"),
        ("stored message", f"{message.MAX_MESSAGE_BYTES >> 20} MiB"),
        ("stored error", f"{outcome.MAX_ERROR:,} characters"),
        ("stored stack", f"{frames.MAX_STACK >> 10} KiB, {tracebacks.MAX_CALLS} calls"),
        ("stored log", f"{task_log.MAX_LINES} lines, {task_log.MAX_BYTES >> 10} KiB"),
        ("line of a stored log", f"{task_log.MAX_LINE:,} characters"),
        ("result of a step", f"{payload.MAX_RESULT_BYTES >> 20} MiB"),
        ("results of all steps and children of a task", f"{ledger.MAX_RESULTS >> 20} MiB"),
        ("names of all steps and waits of a task", f"{ledger.MAX_NAMES >> 20} MiB"),
        ("cursor", f"{ledger.MAX_VALUE >> 10} KiB"),
        ("value of a signal", f"{ledger.MAX_VALUE >> 10} KiB"),
        ("error of a step", f"{step_errors.MAX_ERROR_BYTES >> 10} KiB"),
        (
            "all errors of a task's steps",
            f"{step_errors.MAX_ERRORS:,}, or {step_errors.MAX_ERRORS_BYTES >> 20} MiB",
        ),
        ("(see [streaming](streaming.md))", f"{attempt.MAX_BYTES >> 20} MiB"),
        ("piece of output", f"{attempt.MAX_PIECE_BYTES >> 20} MiB"),
        ("with all arguments", f"{workflow_drafts.MAX_BYTES >> 20} MiB"),
        ("members of a group", f"{workflows.MAX_MEMBERS:,}"),
        ("rest of the chain, with their keys)", f"{workflow.MAX_CARRIED >> 20} MiB"),
        ("before the group", f"{workflow.MAX_RESULTS >> 20} MiB"),
        ("`workers`", f"{fields.MAX_WORKERS:,}"),
        ("`chronos.yaml`", f"{load.MAX_BYTES >> 10} KiB"),
        ("declared in code", f"{report.MAX_REPORT_BYTES >> 10} KiB"),
    ],
)
def test_the_table_of_limits_has_the_value_in_the_code(item, limit):
    assert f" {item} | {limit}" in DOCUMENTS["limits"]


def test_the_message_in_the_architecture_page_is_one_that_chronosd_writes():
    (example,) = blocks("architecture", "json")
    task = message.Message("42", "greet", "default", b'{"name":"ada"}')
    assert "".join(example.split()).encode() == message.encode(task, State.PENDING)
