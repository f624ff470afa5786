"""The page of common questions is brief, and each command, call and name in it works."""

import asyncio
import inspect
import re
from pathlib import Path

import pytest
import yaml

import chronosd
from chronosd import Chain, Inspector, Worker, connect, handler
from chronosd.config.load import load
from chronosd.contrib import pytest_plugin
from chronosd.functions.decorator import HandlerOptions
from chronosd.functions.function import CallOptions
from tests.support.apps.application import forget_declarations  # noqa: F401 - a fixture
from tests.support.manual.documents import DOCUMENTS, command_in
from tests.support.rigs.config_table import KEYS, SECTIONS
from tests.support.waiting import LONG_S

ANSWERS = dict(re.findall(r"^### (.+)\n\n((?:.+\n)+)", DOCUMENTS["faq"], re.MULTILINE))
SPANS = sorted({span for answer in ANSWERS.values() for span in re.findall(r"`([^`]+)`", answer)})

COMMANDS = [span for span in SPANS if span.startswith("chronosd ")]
FLAGS = [span for span in SPANS if span.startswith("--")]
CALLS = [span for span in SPANS if re.match(r"@?[\w.]+\(", span)]
KEYWORDS = [span for span in SPANS if re.match(r"\w+=", span)]
PATHS = [span for span in SPANS if span.startswith("/")]
VALUES = {
    "workers: auto": "workers: auto",
    "100/m": "queues: {a: {rate_limit: 100/m}}",
    '"365d"': "timeout: 365d",
}
"""Values, each with a line of chronos.yaml that uses it."""
OF_PYTHON = {"None", "async def", "logging", "print"}
NAMES = sorted({*SPANS} - {*COMMANDS, *FLAGS, *CALLS, *KEYWORDS, *PATHS, *VALUES, *OF_PYTHON})

OPTIONS = {*HandlerOptions.__annotations__, *CallOptions.__annotations__}


def parse(line):
    """Parses a command line as chronosd does, without running it."""
    command, words = command_in(line)
    return command.make_context("chronosd", words)


def test_there_are_60_to_80_questions_and_each_answer_has_a_link_and_at_most_two_sentences():
    assert 60 <= len(ANSWERS) == DOCUMENTS["faq"].count("\n### ") <= 80
    for question, answer in ANSWERS.items():
        assert question.endswith("?")
        assert re.search(r"\]\([\w-]+\.md", answer), question
        assert len(re.findall(r"[.?!]\s", re.sub(r"`[^`]+`", "code", answer))) <= 2, question


def test_each_command_is_valid_and_each_flag_belongs_to_the_command_in_its_answer():
    assert COMMANDS
    for line in COMMANDS:
        parse(line)
    for flag in FLAGS:
        (answer,) = (answer for answer in ANSWERS.values() if f"`{flag}`" in answer)
        (line,) = re.findall(r"`(chronosd [^`]+)`", answer)
        parse(f"{line} {flag}")


def test_each_name_is_a_key_an_option_a_fixture_or_a_part_of_the_api():
    keys = {*KEYS, *SECTIONS}
    known = keys | {key.rpartition(".")[2] for key in keys} | OPTIONS | {*chronosd.__all__}
    known |= {*vars(pytest_plugin), *dir(chronosd.Function)}
    assert [name for name in NAMES if name not in known] == []

    parameters = OPTIONS | {*inspect.signature(chronosd.Client.cancel).parameters}
    assert [span for span in KEYWORDS if span.partition("=")[0] not in parameters] == []

    routes = Path(chronosd.__file__).with_name("web").joinpath("app.py").read_text()
    assert [path for path in PATHS if f'Route("{path}"' not in routes] == []


@pytest.mark.parametrize("value", VALUES)
def test_each_value_is_valid(value, tmp_path):
    assert value in SPANS
    file = tmp_path / "chronos.yaml"
    file.write_text(yaml.safe_dump({"queues": ["a"], "handlers": ["jobs"]} | yaml.safe_load(VALUES[value])))
    load(file)


def test_each_call_runs(redis_url, namespace):
    names = {name: getattr(chronosd, name) for name in chronosd.__all__} | {"done": 1, "total": 2}

    @handler("send", retention="1h")
    def send(number: int) -> int:
        return number

    @handler("in-task", retention="1h", retry_on=())
    def in_task(call: str) -> None:
        eval(call, names)

    keys = {"redis": redis_url, "namespace": namespace, "queues": ["default", "mail"]}
    with Worker([send, in_task], **keys):
        client = chronosd.Client(redis_url, namespace=namespace, timeout=LONG_S)
        with client, connect(client):
            names |= {"send": send, "client": client, "inspector": Inspector.sharing(client)}
            names |= {"task_id": send.using(delay="1h").enqueue(1).id, "chain": Chain().then(send.bind(7))}
            for number, call in enumerate(CALLS):
                if call.startswith("@handler("):
                    eval(call[1:].replace("(", f'("kind-{number}", ', 1), names)(lambda: None)
                elif call.startswith("current_task()"):
                    chain = client.enqueue_chain(Chain().then(send.bind(7)).then(in_task.bind(call)))
                    client.result(chain, timeout=LONG_S)
                elif inspect.iscoroutine(
                    value := eval(call.replace("timeout=10", f"timeout={LONG_S}"), names)
                ):
                    asyncio.run(value)
            assert client.status(names["task_id"]).state is None, "the page's call has cancelled it"
