"""The form that enqueues a task of a kind under ``http.enqueue``. Only imported for such a kind."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING
from uuid import uuid4

from chronosd.errors import ChronosError, DuplicateTask
from chronosd.inspector.enqueue import Enqueued, ListedKind, enqueue_listed, listed_kind
from chronosd.inspector.inspector import Inspector
from chronosd.web.console.forms import Form
from chronosd.web.console.questions import Input, Question
from chronosd.web.console.sources import Sources
from chronosd.wording import json_text, shortened

if TYPE_CHECKING:
    from chronosd.config.schema import Config

_OPTION = "option-"
"""Begins the field of a computed option. A field named ``key`` would be logged, and may quote an argument."""
_BY_CELERY = "A worker of this queue calls the task's apply_async. Celery then decides its route and retries."


async def first_question(sources: Sources, form: Form) -> Question:
    """Asks for the arguments. Raises ChronosError."""
    listed = await _read(sources, form)
    inputs = [_input(name, "") for name in listed.published.computed]
    return replace(
        _question(form, listed),
        fields=[("id", str(uuid4()))],
        value=json_text(listed.proposed_args, pretty=True),
        inputs=inputs,
    )


async def next_question(sources: Sources, form: Form, error: Exception, text: str) -> Question:
    """Asks again after an error, with the same input, even if Redis does not answer."""
    listed = None
    with suppress(ChronosError):
        listed = await _read(sources, form)
    names = listed.published.computed if listed else _computed(form)
    return replace(
        _question(form, listed),
        # Any other error keeps the id, because the task may have been enqueued.
        fields=[("id", str(uuid4()))] if isinstance(error, DuplicateTask) else [],
        value=form.get("value"),
        inputs=[_input(name, form.get(_OPTION + name)) for name in names],
        error=text,
    )


def send(inspector: Inspector, config: Config, form: Form) -> Enqueued:
    """Enqueues the task of a form, once. Raises ChronosError."""
    args, computed = form.json("value"), _computed(form)
    return enqueue_listed(
        inspector, config, form.get("kind"), args, request_id=form.get("id"), computed=computed
    )


async def _read(sources: Sources, form: Form) -> ListedKind:
    return await sources.ask(lambda inspector: listed_kind(inspector, sources.config, form.get("kind")))


def _computed(form: Form) -> dict[str, str]:
    """With a pasted space, a key would be another key, and escape its pause and its limits."""
    return {
        name.removeprefix(_OPTION): value.strip() for name, value in form.fields if name.startswith(_OPTION)
    }


def _input(option: str, value: str) -> Input:
    return Input(_OPTION + option, f"{option}, which the handler otherwise computes", value)


def _question(form: Form, listed: ListedKind | None) -> Question:
    title = f"Enqueue {shortened(form.get('kind'), 200)}"
    asked = Question(title, "Enqueue", "", is_final=True, value_label="Arguments")
    if listed is None:
        return asked
    text = f"Optional parameters: {', '.join(listed.optional)}." if listed.optional else ""
    text = _BY_CELERY if listed.published.is_adapted else text
    return replace(asked, text=text, facts=listed.options, warning=_warning(listed))


def _warning(listed: ListedKind) -> str:
    if not (fields := ", ".join(listed.published.serialized)):
        return ""
    return (
        f"This form cannot run the serializer of {shortened(fields, 1000)}. Your input is stored as typed,"
        " without encryption, and every user of the console can read it."
    )
