"""When a problem begins, is repeated and ends."""

from dataclasses import replace

import pytest
from pydantic import TypeAdapter

from chronosd.inspector.alerts.ledger import Alert, Entry, Ledger

DEAD = Alert("new-dead-letters", "mail", "send", count=5)
DAY_S = 86_400


class Passes:
    def __init__(self, urls=1):
        self.ledger, self.now, self.urls = Ledger(), 0.0, urls

    def __call__(self, *alerts, after_s=60, accepting=(0,), is_partial=False):
        """The news for the first URL."""
        self.now += after_s
        self.ledger.advance(
            [(alert, self.now) for alert in alerts], self.now, self.urls, is_partial=is_partial
        )
        news = [entry.news for entry in self.ledger.news_for(0)]
        self.ledger.note_told(accepting)
        return news


@pytest.mark.parametrize(
    ("seen", "said"),
    [
        ("x.x.x...", "........"),
        ("xxxx....", ".N....E."),
        ("xx..x..x", ".N......"),
        ("xx...xx.", ".N..E.N."),
    ],
)
def test_a_problem_begins_after_two_passes_with_it_and_ends_after_three_without(seen, said):
    run = Passes()
    news = [run(*[DEAD] * (mark == "x")) for mark in seen]
    assert "".join(one[0][0] if one else "." for one in news) == said


def test_nothing_is_kept_of_a_problem_that_is_over():
    run = Passes()
    for alerts in ([DEAD], [DEAD], [], [], [], []):
        run(*alerts)
    assert run.ledger == Ledger()


def test_one_look_of_another_daemon_counts_once_however_many_passes_read_it():
    ledger = Ledger()
    for now in (10, 20, 30):
        ledger.advance([(DEAD, 5)], now, 1, is_partial=False)
    assert ledger.untold == set()


def test_a_problem_is_repeated_when_it_has_grown_tenfold_and_daily():
    run = Passes()
    counts = [5, 5, 49, 50, 499, 3]
    assert [run(replace(DEAD, count=count)) for count in counts] == [[], ["New"], [], ["Still"], [], []]
    assert [run(DEAD, after_s=DAY_S / 2) for _ in range(4)] == [[], ["Still"], [], ["Still"]]


def test_no_problem_ends_while_a_part_of_redis_cannot_be_read():
    run = Passes()
    assert [run(DEAD), run(DEAD)] == [[], ["New"]]
    assert [run(is_partial=True) for _ in range(5)] == [[]] * 5
    assert run(DEAD) == []


def test_only_the_url_that_has_refused_gets_the_news_again_even_after_the_end():
    run = Passes(urls=2)
    assert [run(DEAD, accepting=[1]) for _ in range(3)] == [[], ["New"], ["New"]]
    assert run.ledger.untold == {0}
    assert [run(accepting=[1]) for _ in range(4)] == [["New"], ["New"], ["Ended"], ["Ended"]]
    assert run(after_s=DAY_S) == []


def test_a_url_that_is_removed_is_owed_nothing():
    run = Passes(urls=2)
    assert [run(DEAD), run(DEAD), run.ledger.untold] == [[], ["New"], {1}]
    run.urls = 1
    assert [run(DEAD), run.ledger.untold] == [[], set()]


def test_a_stored_ledger_of_format_11_can_be_read():
    stored = (
        '{"entries":[{"alert":{"code":"new-dead-letters","queue":"mail","kind":"send","host":"","count":5,'
        '"is_estimate":false,"exception":""},"at":120.5,"news":"New","count":4,"missed":1,"untold":[1]}]}'
    )
    assert TypeAdapter(Ledger).validate_json(stored) == Ledger([Entry(DEAD, 120.5, "New", 4, 1, [1])])


def test_a_backlog_does_not_end_when_its_queue_loses_its_workers():
    run = Passes()
    news = [run(Alert(code, "mail")) for code in ["behind"] * 2 + ["unserved"] * 4]
    assert news == [[], ["New"], [], [], [], []]
