"""The section Backlog on the page of a queue."""

import html
import re
from collections import Counter

import pytest

from chronosd.broker.admin.history import Counts, add_history
from chronosd.inspector.backlog import read_backlog
from tests.support.interfaces.views import page
from tests.support.queues.backlog import add_backlog
from tests.support.servers.monitor import Monitor

HOSTILE = "<b>a&b</b>"


def rows(bench, url):
    section = (
        page(url, bench.namespace.prefix, "/queues/q").partition('id="backlog"')[2].partition("</section>")[0]
    )
    found = re.findall(r"<dt>(.*?)<dd.*?>(.*?)(?=<dt>|</dl>|\n)", section)
    return {name: html.unescape(re.sub(r"<.*?>", "", text.replace("</span>", "|"))) for name, text in found}


def end_each_minute(bench, attempts):
    minute = bench.redis.time()[0] // 60
    for past in range(minute - 7, minute + 2):
        bench.runner.run_many(add_history(bench.namespace, "a-1", past, Counts(Counter(q=attempts))))


def shares(text):
    return {kind: float(share) for kind, share in re.findall(r"([^|]+) about ([\d.]+)%", text)}


def kinds_in(backlog):
    return Counter(backlog.sample.kinds.values())


def test_it_shows_the_kinds_and_when_the_queue_is_empty(bench, bench_url):
    add_backlog(bench.redis, bench.queue, [("push", 900)] * 300 + [(HOSTILE, 900)] * 100)
    end_each_minute(bench, 50)
    assert rows(bench, bench_url) == {
        "Outlook": "Empty in about 8m · per minute, 50 attempts ended and 0 tasks arrived|",
        "All 400": f"push 75%|{HOSTILE} 25%|",
    }
    text = page(bench_url, bench.namespace.prefix, "/queues/q")
    assert 'href="?state=pending&amp;kind=%3Cb%3Ea%26b%3C%2Fb%3E#tasks"' in text
    assert HOSTILE not in text


@pytest.mark.parametrize(
    ("kinds", "thumbs"),
    [
        pytest.param(["report"] * 500 + ["thumb"] * 5000 + ["report"] * 220, 87, id="between two batches"),
        pytest.param(["report", "thumb"] * 2000, 50, id="alternating"),
    ],
)
def test_the_shares_describe_the_whole_backlog(bench, bench_url, kinds, thumbs):
    add_backlog(bench.redis, bench.queue, [(kind, 900) for kind in kinds])
    found = shares(rows(bench, bench_url)["Whole backlog"])
    # 20 points are more than five standard errors of a sample of 200
    assert found == pytest.approx({"thumb": thumbs, "report": 100 - thumbs}, abs=20)


def test_shares_say_which_part_they_cover_until_the_scan_has_reached_the_end(
    bench, bench_url, inspector, monkeypatch
):
    monkeypatch.setattr("chronosd.broker.admin.pending_sample._MAX_SCANNED", 2000)
    add_backlog(bench.redis, bench.queue, [("report", 900)] * 2000 + [("thumb", 900)] * 1900)
    ((label, text),) = rows(bench, bench_url).items()
    assert (label.rpartition(" ")[0], shares(text)) == ("About the oldest", {"report": 100})
    first = inspector.core.drive(read_backlog(bench.queue))
    second = inspector.core.drive(read_backlog(bench.queue, first))
    assert (first.sample.is_whole, second.sample.is_whole) == (False, True)
    assert set(kinds_in(second)) == {"report", "thumb"}


@pytest.mark.parametrize("is_indexed", [False, True])
def test_tasks_that_have_started_leave_the_sample(bench, inspector, client, is_indexed):
    add_backlog(bench.redis, bench.queue, [("report", 900)] * 450 + [("thumb", 900)] * 30)
    bench.group()
    before = inspector.core.drive(read_backlog(bench.queue))
    assert len(bench.fetch(count=450)) == 450
    if is_indexed:
        client.pause_key("q", "acme")
    assert kinds_in(inspector.core.drive(read_backlog(bench.queue, before))) == {"thumb": 30}


def test_a_short_backlog_is_counted_exactly_and_has_no_outlook_without_a_rate(bench, bench_url):
    add_backlog(bench.redis, bench.queue, [("push", 900)] * 100 + [("resize", 800)] * 150)
    assert rows(bench, bench_url) == {"All 250": "resize 60%|push 40%|"}


@pytest.mark.parametrize("is_indexed", [False, True])
def test_new_tasks_make_it_grow_unless_they_may_overtake(bench, bench_url, client, is_indexed):
    add_backlog(bench.redis, bench.queue, [("push", 900)])
    bench.group()
    client.enqueue_many([("resize", {}, {"queue": "q"})] * 100)
    if is_indexed:
        client.pause_key("q", "acme")
    end_each_minute(bench, 50)
    assert rows(bench, bench_url).get("Outlook", "").startswith("Growing") is not is_indexed


@pytest.mark.parametrize(
    ("ages_s", "has_outlook"),
    [
        pytest.param([700] * 100 + [400] * 300 + [100] * 300, False, id="a batch every five minutes"),
        pytest.param([6600] * 100 + [3000] * 300 + [50, 20], False, id="a batch every hour"),
        pytest.param([700] * 600 + [*range(690, 0, -10)], True, id="one batch and an even flow"),
        pytest.param([*range(900, 600, -1)], True, id="a surge that is long over"),
    ],
)
def test_the_pause_between_two_batches_gives_no_outlook(bench, bench_url, ages_s, has_outlook):
    add_backlog(bench.redis, bench.queue, [("push", age_s) for age_s in ages_s])
    end_each_minute(bench, 50)
    assert ("Outlook" in rows(bench, bench_url)) is has_outlook


def test_a_queue_that_keeps_up_is_not_sampled(bench, bench_url):
    bench.add("a")
    assert rows(bench, bench_url) == {}


def test_only_a_sample_of_the_tasks_is_read_and_no_entry_is_scanned_twice(bench, inspector, redis_url):
    add_backlog(bench.redis, bench.queue, [("push", 900)] * 4500)
    backlog, scans = None, []
    for _ in range(2):
        with Monitor(redis_url.removeprefix("unix://")) as seen:
            backlog = inspector.core.drive(read_backlog(bench.queue, backlog))
        ours = [words for words in seen.commands if bench.namespace.prefix in " ".join(words)]
        tasks = {word for words in ours for word in words if "old-" in word}
        assert 0 < len(tasks) <= 400 + 200 + 1  # the sample, the newest and the oldest
        scans.append(sum(words[0] == "XRANGE" and words[-1] == "2000" for words in ours))
    assert scans == [3, 1]
