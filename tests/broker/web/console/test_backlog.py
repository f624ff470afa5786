"""The section Backlog on the page of a queue."""

from __future__ import annotations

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


def test_it_shows_the_kinds_at_both_ends_and_when_the_queue_is_empty(bench, bench_url):
    kinds = ["push"] * 150 + [HOSTILE] * 50 + ["unseen"] * 200 + ["resize"] * 200
    add_backlog(bench.redis, bench.queue, [(kind, 900) for kind in kinds])
    end_each_minute(bench, 50)
    assert rows(bench, bench_url) == {
        "Outlook": "Empty in about 12m · per minute, 50 attempts ended and 0 tasks arrived|",
        "Oldest 200": f"push 75%|{HOSTILE} 25%|",
        "Newest 200": "resize 100%|",
    }
    text = page(bench_url, bench.namespace.prefix, "/queues/q")
    assert 'href="?state=pending&amp;kind=%3Cb%3Ea%26b%3C%2Fb%3E#tasks"' in text
    assert HOSTILE not in text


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


def test_the_cost_does_not_depend_on_the_length_of_the_queue(bencher, inspector, redis_url):
    costs = []
    for name, length in (("loads-scripts", 1), ("short", 400), ("long", 2000)):
        bench = bencher(name)
        add_backlog(bench.redis, bench.queue, [("push", 900)] * length)
        with Monitor(redis_url.removeprefix("unix://")) as seen:
            inspector.core.drive(read_backlog(bench.queue))
        costs.append(sum(bench.namespace.prefix in " ".join(words) for words in seen.commands))
    assert costs[1] == costs[2]
