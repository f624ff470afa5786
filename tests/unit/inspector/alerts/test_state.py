"""When a problem begins, is repeated and ends."""

import math
from dataclasses import replace

import orjson
import pytest
from pydantic import TypeAdapter

from chronosd.inspector.alerts.state import Alert, AlertState, Entry, Sighting

DEAD = Alert("new-dead-letters", "mail", "send", count=5)
DAY_S = 86_400


class Passes:
    def __init__(self, urls=1):
        self.state, self.now, self.urls = AlertState(), 0.0, urls

    def __call__(self, *alerts, after_s=60, accepting=(0,), is_partial=False):
        """The news for the first URL."""
        self.now += after_s
        seen = [Sighting(alert, 0) if isinstance(alert, Alert) else alert for alert in alerts]
        seen = [sighting._replace(at=self.now) for sighting in seen]
        self.state.advance(seen, self.now, self.urls, is_partial=is_partial)
        due = self.state.due(self.now)
        self.told = due.get(0, [])
        news = [entry.news for entry in self.told]
        self.state.note_sent(due.keys() & accepting, self.now)
        return news

    def said(self, *passes):
        """The news and the code of each line, over passes that each find some problems."""
        return [f"{entry.news} {entry.alert.code}" for found in passes if self(*found) for entry in self.told]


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
    run(after_s=DAY_S)
    assert run.state == AlertState()


def test_one_look_of_another_daemon_counts_once_however_many_passes_read_it():
    state = AlertState()
    for now in (10, 20, 30):
        state.advance([Sighting(DEAD, 5)], now, 1, is_partial=False)
    assert state.untold == set()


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
    assert run.state.untold == {0}
    assert [run(accepting=[1]) for _ in range(4)] == [["New"], [], ["Ended"], ["Ended"]]
    assert run(after_s=DAY_S) == []


def test_a_url_that_is_removed_is_owed_nothing():
    run = Passes(urls=2)
    assert [run(DEAD), run(DEAD), run.state.untold] == [[], ["New"], {1}]
    run.urls = 1
    assert [run(DEAD), run.state.untold] == [[], set()]


def test_a_stored_state_of_format_11_can_be_read():
    stored = (
        '{"entries":[{"alert":{"code":"new-dead-letters","queue":"mail","kind":"send","host":"","count":5,'
        '"is_estimate":false,"exception":""},"at":120.5,"news":"New","count":4,"missed":1,"untold":[1]}]}'
    )
    assert TypeAdapter(AlertState).validate_json(stored) == AlertState([Entry(DEAD, 120.5, "New", 4, 1, [1])])


def test_a_backlog_does_not_end_when_its_queue_loses_its_workers():
    run = Passes()
    news = [run(Alert(code, "mail")) for code in ["behind"] * 2 + ["unserved"] * 4]
    assert news == [[], ["New"], [], [], [], []]


def test_a_stored_state_is_read_back_whole():
    run = Passes(urls=2)
    run.said(*[[DEAD]] * 2, *[[Alert("memory")]] * 4)
    assert run.state.endings
    assert TypeAdapter(AlertState).validate_json(orjson.dumps(run.state)) == run.state


# -- simulated days -----------------------------------------------------------------------------------------

BEHIND = Alert("behind", "mail")
ABSENT = [[]] * 5


def most_in_a_day(instants):
    return max(sum(first <= at < first + DAY_S for at in instants) for first in instants)


@pytest.mark.parametrize(
    ("present", "period", "messages"),
    [(2, 6, 7), (2, 30, 7), (10, 120, 7), (70, 80, 7), (2, 7 * 60, 7), (2, 9 * 60, 16), (60, 24 * 60, 6)],
)
def test_a_problem_that_keeps_returning_makes_at_most_six_messages_a_day(present, period, messages):
    run = Passes()
    sent = [minute * 60 for minute in range(3 * 1440) if run(*[BEHIND] * (minute % period < present))]
    assert (most_in_a_day(sent) <= 6, len(sent)) == (True, messages)


def test_a_recurring_problem_ends_after_eight_calm_hours_and_is_single_again_later():
    run, once = Passes(), [[BEHIND]] * 2 + ABSENT
    assert run.said(*once * 4) == ["New behind", "Ended behind"] * 2 + ["New behind"]
    assert [run(after_s=7 * 3600), run(after_s=3600), run(after_s=8 * 3600)] == [[], ["Ended"], []]
    assert run.said(*once) == ["New behind", "Ended behind"]


def test_a_recurring_problem_is_repeated_once_when_it_stays_for_an_hour():
    run = Passes()
    run.said(*([[BEHIND]] * 3 + ABSENT) * 3)
    assert [(minute, news) for minute in range(1200) for news in run(BEHIND)] == [(60, "Still")]


@pytest.mark.parametrize("every_s", [5, 60, 300])
def test_a_url_that_always_reports_a_failure_gets_at_most_14_copies_a_day(every_s):
    run = Passes()
    sent = [run.now for _ in range(2 * DAY_S // every_s) if run(DEAD, after_s=every_s, accepting=[])]
    assert 10 <= most_in_a_day(sent) <= 14


def test_other_news_for_such_a_url_does_not_repeat_the_earlier_lines():
    run, copies = Passes(), 0
    for minute in range(1440):
        run(DEAD, Alert("behind", f"q{minute // 10}"), accepting=[])
        copies += any(entry.alert == DEAD for entry in run.told)
    assert 10 <= copies <= 14


@pytest.mark.parametrize("every_s", [5, 60, 300])
@pytest.mark.parametrize("down_s", range(60, 601, 60))
def test_a_chat_that_was_down_for_ten_minutes_hears_within_ten_more(every_s, down_s):
    run = Passes()
    run(DEAD)
    up_at = run.now + every_s + down_s
    while run.now + every_s <= up_at:
        run(DEAD, after_s=every_s, accepting=[])
    assert ["New"] in [run(DEAD, after_s=every_s) for _ in range(600 // every_s)]


def test_a_url_that_accepts_a_message_gets_what_it_has_missed_at_the_next_pass():
    run = Passes()
    for _ in range(100):
        run(DEAD, accepting=[])
    assert run.said(*[[DEAD, BEHIND]] * 3) == ["New behind", "New new-dead-letters"]


# -- growth beyond the sample -------------------------------------------------------------------------------


def sampled(count, total):
    return replace(DEAD, count=count, is_estimate=total > 1000, total=total, read=min(total, 1000))


def test_a_problem_is_repeated_at_tenfold_growth_beyond_the_sample():
    run, totals = Passes(), [120, 120, 1199, 2520, 25_000, 25_200]
    news = [run(sampled(min(total, 1000), total)) for total in totals]
    assert news == [[], ["New"], [], ["Still"], [], ["Still"]]
    assert run.told[0].count == 25_200


def test_the_growth_of_a_kind_is_not_that_of_its_queue():
    run = Passes()
    samples = [(500, 50_500), (500, 50_500), (1000, 54_000), (1000, 55_000), (20, 900_000)]
    assert [run(sampled(*sample)) for sample in samples] == [[], ["New"], [], ["Still"], []]


# -- delays, forms and events -------------------------------------------------------------------------------


def test_a_delayed_problem_begins_when_passes_have_found_it_for_so_long():
    run, seen = Passes(), Sighting(Alert("expiring", "mail"), 0, delay_s=300)
    assert run.said(*[[seen]] * 5, [], *[[seen]] * 5) == []
    assert run(seen) == ["New"]


def test_a_backlog_does_not_end_when_its_queue_is_paused():
    run, paused = Passes(), Alert("paused", "mail")
    early = Sighting(paused, 0, delay_s=math.inf)
    assert run.said(*[[BEHIND]] * 2, *[[early]] * 60, *[[BEHIND]] * 5) == ["New behind"]
    assert run.said(*[[early]] * 60, *[[paused]] * 5, *ABSENT) == ["New paused", "Ended paused"]


@pytest.mark.parametrize(
    ("first", "later", "has_ended"),
    [
        (Alert("unknown-kind", "mail", "send"), DEAD, False),
        (Alert("failing", "mail", "send"), DEAD, False),
        (Alert("daemon-without-redis"), Alert("daemon-refused"), False),
        (Alert("blocked-loop", "mail", "send", "web"), Alert("daemon-vanished", host="web"), False),
        (Alert("pool-not-running"), Alert("pool-not-running", pool="gpu"), False),
        (DEAD, Alert("data-lost"), False),
        (Alert("failing", "mail", "pay"), DEAD, True),
        (Alert("workers-missing", host="db"), Alert("daemon-vanished", host="web"), True),
        (BEHIND, DEAD, True),
    ],
    ids=lambda value: getattr(value, "code", None),
)
def test_a_problem_does_not_end_if_it_has_only_changed_its_form(first, later, has_ended):
    said = Passes().said(*[[first]] * 2, *[[later]] * 5)
    assert said == [f"New {first.code}", f"New {later.code}", *[f"Ended {first.code}"] * has_ended]


def test_a_problem_ends_although_a_related_one_goes_on():
    failing = Alert("failing", "mail", "send")
    assert Passes().said(*[[failing, DEAD]] * 2, *[[DEAD]] * 3)[2:] == ["Ended failing"]


def test_an_event_is_reported_at_once_and_only_once_and_a_chat_that_was_down_still_hears_of_it():
    lost = Sighting(Alert("data-lost"), 0, is_certain=True)
    assert Passes().said([lost], *ABSENT) == ["New data-lost"]
    run = Passes()
    for found in ([lost], *ABSENT):
        run(*found, accepting=[])
    assert run.said(*ABSENT * 2) == ["New data-lost"]


def test_what_a_supervisor_keeps_of_a_large_state_fits_its_pipe():
    run = Passes()
    hosts = [Alert("workers-missing", host=f"{number:064}") for number in range(1000)]
    run.said(*[hosts] * 2, *[hosts[:500]] * 3)
    assert 10_000 < len(orjson.dumps(run.state.without_queues())) < 32_000


@pytest.mark.parametrize(("minutes", "said"), [(10, ["Ended daemon-vanished"]), (59, [])])
def test_a_vanished_daemon_that_doctor_only_forgets_gets_no_end(minutes, said):
    run, vanished = Passes(), Alert("daemon-vanished", host="web")
    assert run.said(*[[vanished]] * minutes, *[[]] * 5) == ["New daemon-vanished", *said]
