"""Which errors share a row, and that each row's name selects exactly its tasks."""

import random
from collections import Counter
from functools import cache
from itertools import product

import pytest

from chronosd.broker.admin.facts import ListedTask
from chronosd.inspector.error_patterns import ErrorPattern
from chronosd.inspector.reasons import Reason, Reasons, causes_of, has_reason
from chronosd.task import State

NAMES = ["".join(letters) for letters in product("bdgkm", "aeiou", "lnr")]


def letter(number: int, error: str, kind: str = "k", queue: str = "q") -> ListedTask:
    return ListedTask(queue, State.ARCHIVED, str(number), kind=kind, last_err=error, at=float(number))


def reasons_of(letters: list[ListedTask]) -> list[Reason]:
    by_queue = {task.queue: Reasons(task.queue) for task in letters}
    for task in letters:
        by_queue[task.queue].add(task)
    return [reason for reasons in by_queue.values() for reason in reasons.all]


def rows(errors: list[str]) -> dict[str, int]:
    letters = [letter(number, error) for number, error in enumerate(errors)]
    return {reason.error: reason.count for reason in reasons_of(letters)}


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("E: payment gateway error: service unavailable", "E: payment gateway error: card declined"),
        ("E: gateway error: 10.0.0.{n} req-{n}", "E: gateway error: card declined"),
        (
            "ConnectionError: HTTPSConnectionPool(host='pay.example', port=443): failed with url: /o/{n}",
            "ConnectionError: HTTPSConnectionPool(host='tax.example', port=443): failed with url: /o/{n}",
        ),
        ("OSError: cannot connect to pay.example:{n}", "OSError: cannot connect to tax.example:{n}"),
        (
            "HTTPError: 503 Server Error: for url: https://pay.example/o/{n}",
            "HTTPError: 503 Server Error: for url: https://tax.example/o/{n}",
        ),
        ("SMTPDataError: (451, b'message {n} refused')", "SMTPDataError: (550, b'message {n} refused')"),
        ("E: SMTP 451 for user{n}@shop.example", "E: SMTP 550 for user{n}@shop.example"),
        (
            "CalledProcessError: Command 'convert {n}.png' returned non-zero exit status 1.",
            "CalledProcessError: Command 'convert {n}.png' returned non-zero exit status 137.",
        ),
        ("E: cannot send webhook {n}: 503", "E: cannot send webhook {n}: 410"),
        ("E: POST /charge/{n} -> 503", "E: POST /charge/{n} -> 402"),
        ("OSError: [Errno 2] in job {n}", "OSError: [Errno 13] in job {n}"),
        ("E: API error {n}\ncard declined", "E: API error {n}\nupstream timeout"),
        ("E: order {n}: no reply from 10.0.0.1:5432", "E: order {n}: no reply from 10.0.0.1:6379"),
        ("E: order {n}: Error connecting to db:5432.", "E: order {n}: Error connecting to db:6432."),
        ("E: Pool(host='a', port=443): order {n}", "E: Pool(host='a', port=8443): order {n}"),
        ("E: order {n}: call failed ('10.0.0.1', 80)", "E: order {n}: call failed ('10.0.0.1', 81)"),
        ("S3Error: upload {n} failed", "S4Error: upload {n} failed"),
    ],
)
def test_errors_that_differ_in_a_deciding_word_have_separate_rows(first: str, second: str) -> None:
    errors = [first.format(n=1000 + n) for n in range(36)] + [second.format(n=1000 + n) for n in range(24)]
    assert list(rows(errors).values()) == [36, 24]


@pytest.mark.parametrize(
    ("errors", "expected"),
    [
        (["E: no order 17", "E: no order 3fa85f64-5717-4562-b3fc-2c963f66afa6"], "E: no order …"),
        (["E: 10.0.0.1:80 is down", "E: 10.0.7.23:80 is down"], "E: …:80 is down"),
        (["E: reset by 10.0.0.1:50001", "E: reset by 10.0.0.1:60002"], "E: reset by 10.0.0.1:…"),
        (["E: no user:17 at 12:30:45", "E: no user:18 at 13:31:46"], "E: no user:… at …:…:…"),
        (
            ["E: locked\n[parameters: ('ann',)]", "E: locked\n[parameters: ('bob', 'b')]"],
            "E: locked [parameters: …",
        ),
        (
            [f"E: invalid\nage\n  no number [input_value='{text}', input_type=str]" for text in ("a", "b c")],
            "E: invalid age no number [input_value=…, input_type=str]",
        ),
        (["E: ann@a.example is unknown", "E: bob@b.example is unknown"], "E: … is unknown"),
        (
            ["E: GET https://a.example/ann failed", "E: GET https://a.example/bob?x=y failed"],
            "E: GET https://a.example… failed",
        ),
    ],
)
def test_errors_that_differ_in_an_id_or_address_share_a_row(errors: list[str], expected: str) -> None:
    assert rows(errors) == {expected: 2}


def test_a_word_with_twenty_values_is_a_name() -> None:
    errors = [f"E: no user {name} in /home ({name})" for name in NAMES]
    assert len(rows(errors[:19])) == 19
    assert rows(errors[:20]) == {"E: no user … in /home (…)": 20}


def test_names_in_two_places_share_a_row_if_one_error_could_have_both() -> None:
    errors = [f"E: from {name} to shop" for name in NAMES[:20]] + [
        f"E: from bank to {name}" for name in NAMES[:20]
    ]
    assert rows([*errors, "E: from bank to shop"]) == {"E: from … to …": 41}


def test_a_name_never_stands_for_a_status() -> None:
    errors = [f"E: gateway said {word}" for word in (*NAMES[:20], "503", "503", "401")]
    assert rows(errors) == {"E: gateway said …": 20, "E: gateway said 503": 2, "E: gateway said 401": 1}


def test_a_frequent_word_among_names_has_its_own_row() -> None:
    errors = [f"E: gateway said {word}" for word in (*NAMES[:25], *["declined"] * 30, *["timeout"] * 9)]
    assert rows(errors) == {"E: gateway said …": 34, "E: gateway said declined": 30}
    letters = [letter(n, error, kind) for n, error in enumerate(errors) for kind in "kl"]
    assert [cause.count for cause in causes_of(reasons_of(letters))] == [68, 60]


def random_letters(rng: random.Random) -> list[ListedTask]:
    """Returns dead letters whose errors are nearly alike, so that patterns with gaps overlap."""
    words = ["card", "declined", "gateway", "status", "503", "401", "…", "a@b.example", "/var/x", "é"]
    fillers = [
        *[lambda: rng.choice(NAMES)] * 3,
        lambda: rng.choice(NAMES[:21]),
        lambda: rng.choice(NAMES[: rng.choice([1, 75])]),
        lambda: rng.choice(words),
        lambda: f"req-{rng.randrange(1000)}",
        lambda: f"https://{rng.choice(NAMES)}.example/{rng.choice(NAMES)}",
    ]
    base = rng.choices(words, k=rng.randint(1, 4))
    letters: list[ListedTask] = []
    for _ in range(rng.randint(4, 10)):
        template = [rng.choice(words) if rng.random() < 0.1 else word for word in base]
        slots = {rng.randrange(len(base)): rng.choice(fillers) for _ in range(rng.choice([0, 1, 1, 1, 2]))}
        start, separator = rng.choice(["OSError: ", "OSError: ", ""]), rng.choice([" ", ": ", "="])
        kinds, queues = rng.choice(["k", "l", "kl"]), rng.choice(["q", "r", "qr"])
        for _ in range(rng.choice([1, 5, 30, 60])):
            text = separator.join(slots[at]() if at in slots else word for at, word in enumerate(template))
            letters.append(letter(len(letters), start + text, rng.choice(kinds), rng.choice(queues)))
    rng.shuffle(letters)
    return letters


@pytest.mark.parametrize("seed", range(60))
def test_rows_partition_the_tasks_and_each_name_selects_exactly_its_row(seed: int, monkeypatch) -> None:
    monkeypatch.setattr(ErrorPattern, "of", cache(ErrorPattern.of))  # each task is tried with each name
    letters = random_letters(random.Random(seed))
    reasons = reasons_of(letters)
    # a task's archiving time is unique here, and so identifies it
    of_reasons = [(reason.name, {reason.queue}, reason.times) for reason in reasons]
    of_causes = [
        (cause.name, {"q", "r"}, [at for reason in cause.reasons for at in reason.times])
        for cause in causes_of(reasons)
    ]
    for listed in (of_reasons, of_causes):
        assert Counter(at for _, _, times in listed for at in times) == Counter(task.at for task in letters)
        for name, queues, times in listed:
            assert {task.at for task in letters if task.queue in queues and has_reason(task, name)} == {
                *times
            }
