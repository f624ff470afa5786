"""The page Schedules: a schedule's latest task, its outcome, and the time zone of its row."""

import html
import json
import re
from dataclasses import replace

import pytest
from click.testing import CliRunner

from chronosd import Client
from chronosd.broker.admin.kinds import Publication, PublishedKind
from chronosd.broker.tasks.beat import BeatEntry, entry_id, note_sent, publish_entries
from chronosd.broker.tasks.outcomes import keep_outcome
from chronosd.broker.tasks.schedule import enqueue_now, fire
from chronosd.cli.schedule import ls
from chronosd.config import cron
from chronosd.config.load import parse
from chronosd.config.schedule_window import Window
from chronosd.ipc.shared_status import ConsoleSpec, SharedStatus
from chronosd.web.console.app import build
from chronosd.web.console.render import url_of_task
from chronosd.web.console.schedules import _next_day
from tests.support.interfaces.schedule_rows import last_task, listed, rows
from tests.support.interfaces.views import page
from tests.support.interfaces.visitor import Visitor
from tests.support.queues.ended import add, record
from tests.support.queues.ends import archive
from tests.support.queues.schedules import KIND, look, make, server_now
from tests.support.waiting import LONG_S

SCHEDULE = make()


@pytest.fixture
def fired_at(bench):
    """The last occurrence of a registered schedule."""
    look(bench, SCHEDULE)
    bench.redis.set(bench.namespace.schedule(SCHEDULE.id, "q").fired, at := server_now(bench) - 5)
    return at


@pytest.fixture
def shown(bench, bench_url):
    return lambda name="tick": last_task(bench_url, bench.namespace.prefix, name)


def keep(bench, occurrence, outcome, schedule_id=SCHEDULE.id):
    (command,) = keep_outcome(bench.queue, f"{schedule_id}:{occurrence}", outcome)
    bench.run(command)


@pytest.mark.parametrize(
    ("outcomes", "text", "end"),
    [
        (["succeeded"], "Succeeded", "succeeded"),
        (["discarded"], "Failed, discarded", "discarded"),
        (["cancelled"], "Cancelled", "cancelled"),
        (["archived"], "Archived, then deleted", "deleted"),
        (["archived", "succeeded"], "Succeeded", "succeeded"),
        (["succeeded", ""], "Succeeded", "succeeded"),  # it ended before its manual start was recorded
        ([], "Ended", "ended"),
    ],
)
def test_page_and_command_show_the_last_outcome(bench, bench_url, fired_at, shown, outcomes, text, end):
    for outcome in outcomes:
        keep(bench, fired_at, outcome)
    assert shown() == text
    assert listed(bench_url, bench.namespace.prefix)["tick"]["last_task"]["end"] == end


def test_the_outcome_of_an_earlier_task_is_not_shown(bench, fired_at, shown):
    keep(bench, fired_at - 1, "succeeded")
    assert shown() == "Ended"  # as when a daemon of 1.3.0 has run the latest task
    keep(bench, fired_at, "discarded")
    keep(bench, fired_at - 1, "succeeded")
    assert shown() == "Failed, discarded"


def test_the_latest_task_is_shown_whoever_started_it(bench, fired_at, shown):
    keep(bench, fired_at, "succeeded")
    task_id = bench.runner.drive(enqueue_now(bench.namespace, SCHEDULE))
    assert shown() == "Pending"
    later = int(task_id.rpartition(":")[2]) + 1
    bench.redis.set(bench.namespace.schedule(SCHEDULE.id, "q").fired, later)
    keep(bench, later, "expired")
    assert shown() == "Expired"


def test_an_unfinished_task_does_not_hide_the_last_outcome(bench, bench_url, fired_at):
    failed = SCHEDULE.task_id(fired_at - 1)
    bench.run(archive(bench, bench.take(failed), bench.stored(failed)))
    keep(bench, fired_at - 1, "archived")
    keep(bench, fired_at - 2, "succeeded")
    bench.runner.drive(enqueue_now(bench.namespace, SCHEDULE))
    prefix = bench.namespace.prefix
    assert re.match(r"Pending .* last outcome: Dead letter", rows(bench_url, prefix)["tick"][4])
    assert f'{url_of_task("q", failed)}">Dead letter' in page(bench_url, prefix, "/schedules")
    assert listed(bench_url, prefix)["tick"]["last_finished_task"]["id"] == failed
    printed = CliRunner().invoke(ls, ["--redis", bench_url, "--namespace", prefix]).stdout
    assert "last outcome: archived" in printed


def test_the_times_of_an_interval_name_their_zone(bench, bench_url, client):
    client.schedule("s", KIND, every="1h", queue="q", end="2100-01-01 00:00")
    _, when, following, *_ = rows(bench_url, bench.namespace.prefix)["s"]
    assert when.endswith("until 1 Jan 2100 UTC")
    assert following.endswith(" UTC")


def test_with_a_history_the_outcome_links_to_its_record(bench, bench_url, fired_at, tmp_path):
    keep(bench, fired_at, "discarded")
    add(bench, [record(SCHEDULE.task_id(fired_at), outcome="discarded", ending="no such table")])
    text = f"namespace: {bench.namespace.prefix}\nqueues: [q]\nhandlers: {{k: m:f}}\nhistory: {{}}\n"
    config = parse(text, source="chronos.yaml", base=tmp_path, env={})
    browser = Visitor(build(SharedStatus(), ConsoleSpec(config, bench_url, b"", b"")))
    link = re.search(r'data-l="last"><a [^>]*href="\.(.*?)"', browser.get("/schedules").text)[1]
    assert "no such table" in browser.get(html.unescape(link)).text


def test_a_celery_task_that_was_deleted_unsent_is_not_shown_as_sent(bench, fired_at, shown):
    bench.run(Publication(bench.namespace, ["q"], {KIND: PublishedKind(is_adapted=True)}).store())
    assert shown() == "Ended"
    keep(bench, fired_at, "sent")
    assert shown() == "Sent to Celery"


def test_an_outcome_expires_and_is_deleted_with_its_stored_schedule(bench, bench_url, shown):
    key = bench.queue.outcome("digest#stored")
    with Client(bench_url, namespace=bench.namespace.prefix, timeout=LONG_S) as client:
        client.schedule("digest", KIND, {}, every="1h", queue="q")
        keep(bench, f"now:{server_now(bench)}", "succeeded", "digest#stored")
        assert shown("digest") == "Succeeded"
        assert bench.redis.ttl(key) > 366 * 86_400
        client.unschedule("digest")
    assert not bench.redis.exists(key)
    keep(bench, server_now(bench), "succeeded", "digest#stored")  # its task was still running
    assert not bench.redis.exists(key)


@pytest.mark.parametrize("zone", ["Europe/Berlin", "Asia/Kathmandu"])
def test_the_next_time_is_in_the_zone_of_the_schedule(bench, bench_url, zone):
    look(bench, make(f"CRON_TZ={zone} 0 3 * * *"))
    _, when, following, *_ = rows(bench_url, bench.namespace.prefix)["tick"]
    assert when == f"every day at 03:00 0 3 * * * {zone}"
    assert re.search(r" 03:00(:00)?$", following)


def test_an_edited_schedule_shows_the_last_task_of_its_name_and_when_that_ended(bench, bench_url, shown):
    earlier, at = make("@every 7s"), server_now(bench) - 3600
    assert bench.run(fire(bench.namespace, earlier, at, 0)).word == "fired"
    look(bench, SCHEDULE)
    assert shown() == "Pending"
    with Client(bench_url, namespace=bench.namespace.prefix, timeout=LONG_S) as client:
        client.cancel(earlier.task_id(at), queue="q")
    last = listed(bench_url, bench.namespace.prefix)["tick"]["last_task"]
    assert (shown(), last["id"], last["at"]) == ("Cancelled", earlier.task_id(at), at)
    assert last["ended_at"] >= at + 3600


@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({}, "Dead letter"),
        ({"cancel": "0-0"}, "Cancelled"),
        ({"error": "expired", "expires_at": 1}, "Expired"),
    ],
)
def test_a_dead_letter_that_is_no_failure_is_called_so(bench, fired_at, shown, fields, text):
    task_id = SCHEDULE.task_id(fired_at)
    bench.run(archive(bench, bench.take(task_id), bench.stored(task_id)))
    bench.redis.hset(bench.queue.task(task_id), mapping={"crashes": 0, **fields})
    assert shown() == text


def test_an_entry_of_beat_is_overdue_only_if_its_leader_is_silent(bench, bench_url):
    now, entries = server_now(bench), bench.namespace.beat_entries
    entry = BeatEntry("often", "k", "@every 2s", "", now - 5, now - 7)
    for silent_s, is_overdue in ((-LONG_S, False), (45, True)):
        bench.redis.hset(entries, "shop", json.dumps([now - silent_s, "", [entry]]))
        assert rows(bench_url, bench.namespace.prefix)["often"][2].count(" ago") == is_overdue


def test_an_entry_of_beat_shows_only_what_is_known_of_its_own_last_send(bench, shown):
    def publish(last_at):
        entry = BeatEntry("often", "k", "@every 2s", "", None, last_at)
        bench.run(publish_entries(bench.namespace, "shop", [entry], "")[0])

    publish(None)
    bench.run(note_sent(bench.namespace, entry_id("another", "often"), 1000, ""))
    assert shown("often") == "never"
    bench.run(note_sent(bench.namespace, entry_id("shop", "often"), 1000 * server_now(bench), ""))
    assert shown("often") == "Not sent"
    publish(server_now(bench) + 60)  # as after a leader that records nothing
    assert shown("often").startswith("Sent to Celery")


def test_long_names_are_shown_whole(bench, bench_url):
    names = {f"{'customer:' * 10}{number}" for number in (1, 2)}
    with Client(bench_url, namespace=bench.namespace.prefix, timeout=LONG_S) as client:
        for name in names:
            client.schedule(name, KIND, {}, every="1h", queue="q")
    assert rows(bench_url, bench.namespace.prefix).keys() == names


def test_the_page_computes_no_occurrences_that_it_does_not_show(bench, bench_url, client, monkeypatch):
    client.schedule("yearly", KIND, {}, cron="7 7 29 2 *")
    asked, next_after = [], cron.Cron.next_after
    monkeypatch.setattr(cron.Cron, "next_after", lambda rule, at: asked.append(at) or next_after(rule, at))
    assert "yearly" in rows(bench_url, bench.namespace.prefix)
    assert len(asked) <= 2  # for the chart, on the day before the occurrence


def test_the_page_and_the_listing_show_the_end_and_the_delay(bench, bench_url, client):
    client.schedule("s", KIND, cron="@hourly", queue="q", spread="1h", end="2100-01-01 12:00")
    client.schedule("stored", KIND, cron="@hourly", queue="q", end="2020-01-01 12:00")
    look(bench, replace(SCHEDULE, window=Window(end_at=1_577_880_000)))
    cells = rows(bench_url, bench.namespace.prefix)
    assert cells["s"][1].endswith("until 1 Jan 2100 delayed by 37m 45s")  # printf s | sha256sum
    assert (cells["stored"][2], cells["tick"][2]) == ("ended", "ended")
    assert "no daemon serves" not in cells["stored"][0]
    printed = CliRunner().invoke(ls, ["--redis", bench_url, "--namespace", bench.namespace.prefix]).stdout
    lines = {line.split()[0]: line for line in printed.splitlines()}
    assert lines["s"].endswith("until 2100-01-01T12:00:00+00:00, delayed by 37m 45s")
    assert re.search(r" ended .* stored, until 2020-01-01T12:00:00\+00:00$", lines["stored"])
    assert " ended " in lines["tick"]


@pytest.mark.parametrize("spec", ["* * * * *", "0 * * * *"])
def test_the_chart_of_the_next_day_stops_at_the_end(spec):
    midnight = 1_800_057_600
    whole, cut, more = (
        _next_day(spec, "", midnight, midnight // 900, midnight + s) for s in (10**6, 1, 3601)
    )
    assert whole == _next_day(spec, "", midnight, midnight // 900)
    assert len({whole.path, cut.path, more.path}) == 3
