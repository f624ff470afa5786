"""What ``chronosd enqueue`` reads from stdin, and what it stores with and without the application's code."""

import io
import json
import os
import socket
from types import SimpleNamespace

import pytest

from chronosd.broker.admin.kinds import Publication, PublishedKind
from chronosd.cli.main import main
from chronosd.inspector import Inspector
from tests.support.waiting import LONG_S

UNPUBLISHED = (
    "warning: kind 'k' gets no declared options except max_retry, retention and discard, because no worker"
    " has published any yet\n"
)
LINES = b"".join(b'{"n": %d}\n' % n for n in range(1200))


@pytest.fixture
def enqueue(bench, bench_url, capsys, monkeypatch):
    bench.group()

    def call(data, *words, url=bench_url):
        stdin = io.BytesIO(data)
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(stdin))
        code = main(
            ["enqueue", "k", "-", "-q", "q", "--redis", url, "--namespace", bench.namespace.prefix, *words]
        )
        out, err = capsys.readouterr()
        with Inspector(bench_url, namespace=bench.namespace.prefix, timeout=LONG_S) as inspector:
            stored = [inspector.show_task("q", task_id).args for task_id in bench.look().waiting]
        return SimpleNamespace(code=code, out=out, err=err, stored=stored, bytes_read=stdin.tell())

    return call


@pytest.mark.parametrize(
    ("text", "stored"),
    [
        ('\ufeff{"a": "ü"}', [{"a": "ü"}]),
        ('\ufeff\n{\r\n  "a": 1\r\n}\r\n', [{"a": 1}]),
        ('[\n{"a": 1}\n]', [[{"a": 1}]]),
        ('\ufeff{"a": 1}\r\n \r\n["x\u2028y"]\r3', [{"a": 1}, ["x\u2028y"], 3]),
    ],
)
def test_a_document_is_one_task_and_json_lines_are_one_each(enqueue, text, stored):
    done = enqueue(text.encode())
    assert (done.code, done.err, done.stored) == (0, UNPUBLISHED, stored)


def test_lines_are_enqueued_in_order_with_the_options_and_with_progress(enqueue, monkeypatch):
    monkeypatch.setattr("chronosd.cli.toolkit.output._REPORT_S", -1)
    done = enqueue(LINES, "--max-retry", "3", "--json")
    assert done.stored == [{"n": n} for n in range(1200)]
    assert [task["max_retry"] for task in json.loads(done.out)] == [3] * 1200
    assert {"1000 lines checked", "1200 enqueued"} <= set(done.err.splitlines())


@pytest.mark.parametrize("count", [0, 1])
def test_with_the_lines_option_the_result_is_a_list_however_short(enqueue, count):
    done = enqueue(b"{}\n" * count, "--lines", "--json")
    assert [task["kind"] for task in json.loads(done.out)] == ["k"] * count


MISTAKES = {
    "line 1202 column 7": LINES + b'\n{"n": }\n{}',
    "line 1 column 8": b'{"n": 1\n' + LINES,
    "line 1201: args[0]": LINES + b"[NaN]",
    "line 1201: the input is not valid UTF-8; save it as UTF-8": LINES + b'"\xfc"',
    "line 4 column 1": b'\n{\n"a":\n}',
    "remove comments": b"# users\n" + LINES,
    "BOM": "\ufeff{}\n\ufeff{}".encode(),
    "line 1: the input is not valid UTF-8; save it as UTF-8": "{}\n{}".encode("utf-16"),
    "one value per line": b"{},\n{},\n",
}


@pytest.mark.parametrize("said", MISTAKES)
def test_a_mistake_is_named_and_nothing_is_enqueued(enqueue, said):
    done = enqueue(MISTAKES[said])
    assert (done.code, done.stored) == (2, [])
    assert said in done.err


@pytest.mark.parametrize("option", ["--id", "--count"])
def test_options_for_one_task_are_refused_with_lines(enqueue, option):
    done = enqueue(LINES, option, "2")
    assert (done.code, done.stored) == (2, [])
    assert "cannot be combined with JSON Lines" in done.err


def test_a_duplicate_is_named_and_the_other_lines_are_enqueued(enqueue):
    done = enqueue(b"1\n2\n1\n3\n", "--unique", "1h")
    assert (done.code, done.stored) == (1, [1, 2, 3])
    assert done.err.startswith(f"{UNPUBLISHED}line 3: not enqueued")
    assert done.out.startswith("3 tasks  k  q  pending")


def test_when_redis_fails_the_lines_in_doubt_are_named(enqueue, bench):
    bench.redis.set(bench.namespace.queue("damaged").stream, "not a stream")
    done = enqueue(LINES, "-q", "damaged")
    assert done.code != 0
    assert "stopped in lines 1 to 500" in done.err


def test_nothing_is_sent_if_the_declarations_cannot_be_read(enqueue, tmp_path):
    done = enqueue(LINES, url=f"unix://{tmp_path}/s")
    assert done.code == 3
    assert "could not read the declarations" in done.err


@pytest.mark.parametrize("row", [b"null,", b"null,\n"])
def test_arguments_far_above_the_limit_are_not_read_to_their_end(enqueue, row):
    done = enqueue(b"[" + row * 4_000_000 + b"1]")
    assert (done.code, done.stored) == (1, [])
    assert "max_payload is 1048576" in done.err
    assert done.bytes_read < 9 << 20


def test_indentation_and_escapes_do_not_count_against_the_limit(enqueue):
    args = ["ü"] * 200_000
    assert enqueue(json.dumps(args, indent=8).encode()).stored == [args]


def test_the_length_of_all_lines_is_bounded(enqueue, monkeypatch):
    monkeypatch.setattr("chronosd.cli.enqueue.MAX_INPUT", 1024)
    done = enqueue(LINES)
    assert (done.code, done.stored) == (2, [])
    assert "longer than 1KiB" in done.err


@pytest.mark.parametrize("expires", ["2100-01-01T00:00Z", "4102444800"])
def test_each_line_gets_key_priority_and_expiry(enqueue, bench, expires):
    done = enqueue(b"1\n2\n", "--key", "a", "--priority", "-5", "--expires", expires)
    stored = {(one["key"], one["priority"], one["expires_at"]) for one in bench.look().hashes.values()}
    assert (done.stored, stored) == ([1, 2], {("a", "-5", "4102444800000")})


def test_debounced_lines_are_counted_as_the_tasks_that_they_become(enqueue):
    done = enqueue(LINES, "--debounce", "0", "--debounce-key", "a", "--expires", "1h")
    assert (done.code, done.stored) == (0, [{"n": 1199}])
    assert done.out.startswith("1 task ")


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["--expires", "tomorrow"], "--expires must be a time such as 2h"),
        (["--expires", "1m", "--in", "1h"], "must be later than delay"),
        (["--debounce", "5s", "--count", "2"], "cannot be combined"),
        (["--debounce-max", "5s"], "has no effect without debounce"),
    ],
)
def test_a_wrong_option_of_flow_control_enqueues_nothing(enqueue, bench, words, said):
    done = enqueue(b"1", *words)
    assert done.code != 0
    assert said in done.err
    assert bench.look().hashes == {}


# -- with and without the application's code -------------------------------------------------------------

APPLICATION = """
from datetime import date
from decimal import Decimal
from typing import Annotated

from chronosd import Kind, Task, handler
from pydantic import BaseModel, BeforeValidator, PlainSerializer

print("imported")  # must not be mistaken for a reply
with open(__file__ + ".imports", "a") as imports:
    imports.write("x")

def decrypt(value):
    return value["cipher"][::-1] if isinstance(value, dict) else value

class Account(BaseModel):
    iban: Annotated[str, PlainSerializer(lambda text: {"cipher": text[::-1]}), BeforeValidator(decrypt)]
"""
FUNCTION = """
@handler("k", key=lambda n=0, **_: f"key-{n}")
def k(n: int = 0, day: date | None = None, amounts: list[Decimal] = [], share: float = 0,
      account: Account | None = None): ...
"""


@pytest.fixture
def with_code(tmp_path, bench_url):
    """Writes an application, and returns the options that name its configuration."""

    def write(source=FUNCTION, **keys):
        (tmp_path / "enqueue_application.py").write_text(APPLICATION + source)
        keys = {"redis": bench_url, "queues": ["q"], "handlers": ["enqueue_application"], **keys}
        (tmp_path / "chronos.yaml").write_text(json.dumps({"declarations": False, **keys}))
        return "-c", str(tmp_path / "chronos.yaml")

    return write


@pytest.mark.parametrize(
    ("text", "stored"),
    [
        (b'{"amounts": [12345678901234567.89, 1.10]}', {"amounts": ["12345678901234567.89", "1.10"]}),
        (b'{"account": {"iban": "DE89"}}', {"account": {"iban": {"cipher": "98ED"}}}),
    ],
)
def test_the_code_encodes_the_arguments(enqueue, with_code, text, stored):
    assert enqueue(text, *with_code()).stored == [stored]
    assert enqueue(text, *with_code(), "--count", "2").stored == [stored] * 3


PATCH = """
from pydantic import AfterValidator

class Patch(BaseModel):
    name: str | None = None
    email: str | None = None
"""


@pytest.mark.parametrize(
    ("source", "args"),
    [
        (
            '@handler("k")\ndef k(p: Patch, cents: Annotated[int, AfterValidator(lambda n: n * 100)]): ...',
            {"p": {"name": "Ann"}, "cents": 5},
        ),
        ('@Kind("k").handler\ndef k(task: Task[Patch]): ...', {"name": "Ann"}),
    ],
    ids=["function", "Kind"],
)
def test_the_code_stores_what_was_entered_and_not_its_validated_form(enqueue, with_code, source, args):
    assert enqueue(json.dumps(args).encode(), *with_code(PATCH + source)).stored == [args]


def test_the_code_encodes_the_arguments_of_a_handler_that_takes_the_task(enqueue, with_code):
    words = with_code('@Kind("k").handler\ndef k(task: Task[Account]): ...')
    assert enqueue(b'{"iban": "DE89"}', *words).stored == [{"iban": {"cipher": "98ED"}}]


@pytest.mark.parametrize(
    ("line", "said"),
    [
        (b'{"day": "2027-02-30"}', "day"),
        (b'{"day": 1803772800}', "expected a date"),
        (b'{"share": 12345678901234567.89}', "would be rounded"),
        (b'{"account": {"iban": "DE89", "bic": "x"}}', "no field account.bic"),
        (b'{"amuonts": []}', "it has n, day, amounts"),
    ],
)
def test_the_code_rejects_a_line_and_nothing_is_enqueued(enqueue, with_code, line, said):
    done = enqueue(LINES + line, *with_code())
    assert (done.code, done.stored) == (2, [])
    assert "line 1201: " in done.err
    assert said in done.err


def test_the_code_is_loaded_once_and_computes_the_key_of_each_line(enqueue, with_code, bench, tmp_path):
    assert [args["n"] for args in enqueue(LINES, *with_code(declarations=True)).stored] == [*range(1200)]
    assert {one["key"] for one in bench.look().hashes.values()} == {f"key-{n}" for n in range(1200)}
    assert (tmp_path / "enqueue_application.py.imports").read_text() == "x"


def test_root_does_not_import_the_code_of_another_users_daemon(enqueue, with_code, tmp_path, monkeypatch):
    with socket.socket(socket.AF_UNIX) as listener:
        monkeypatch.chdir(tmp_path)
        listener.bind("control")
        if os.geteuid() == 0:
            os.chown("control", 65534, 65534)
        monkeypatch.setattr(os, "geteuid", lambda: 0)
        done = enqueue(b'{"n": 1}', *with_code(control_socket="control"))
    assert (done.stored, "run this as that user" in done.err) == ([{"n": 1}], True)
    assert not (tmp_path / "enqueue_application.py.imports").exists()


def test_the_error_of_an_import_is_not_printed(enqueue, with_code):
    done = enqueue(b"{}", *with_code("raise ValueError('key=sk_live')"))
    assert ("to see why: chronosd check" in done.err, "sk_live" in done.err) == (True, False)


def test_code_that_hangs_is_given_up(enqueue, with_code):
    done = enqueue(b"{}", *with_code("import time; time.sleep(600)", startup_timeout="1s"))
    assert (done.code, done.stored) == (1, [])
    assert "did not respond within startup_timeout" in done.err


@pytest.mark.parametrize("number", [b"12345678901234567.89", b"0.1000000000000000001", b"1e-400"])
@pytest.mark.parametrize("before", [b"", b"1\n"], ids=["document", "lines"])
def test_without_the_code_no_number_is_rounded(enqueue, before, number):
    done = enqueue(b"%s[%s]" % (before, number))
    assert (done.code, done.stored) == (2, [])
    assert f"{number.decode()} would be rounded" in done.err


@pytest.mark.parametrize("code", ["no file", "not installed", "broken"])
@pytest.mark.parametrize("lines", [1, 2])
def test_without_the_code_only_a_kind_with_serializers_is_rejected(enqueue, with_code, bench, code, lines):
    words = {
        "no file": lambda: (),
        "not installed": lambda: with_code(handlers=["not_installed"]),
        "broken": lambda: with_code("import missing_library"),
    }[code]()
    assert enqueue(b"[1.5]\n" * lines, *words).stored == [[1.5]] * lines
    kinds = {"k": PublishedKind(serialized=["Account.iban"])}
    bench.run(Publication(bench.namespace, ["q"], kinds).store())
    done = enqueue(b'{"iban": "DE89"}\n' * lines, *words)
    assert (done.code, done.stored) == (2, [[1.5]] * lines)
    assert "has a serializer for Account.iban" in done.err
