"""What `task show` and the console say of a task's group and sleeps, and how the console's search goes on."""

import html
import json
import re
import time

import pytest

from chronosd import Chain, Group, Inspector
from chronosd.broker.tasks import finish
from chronosd.broker.tasks.finish import Retried
from chronosd.broker.tasks.steps import Wait
from chronosd.handlers.outcome import Sleeping
from chronosd.inspector import group_status
from chronosd.task import State
from chronosd.web.console import find
from tests.support.interfaces.views import page, shown
from tests.support.queues.bench import Bench
from tests.support.queues.flow import Flow, group_of
from tests.support.queues.task_states import put_in


def test_a_half_failed_group_names_its_failed_members(
    flow: Flow, inspector: Inspector, bench_url: str, namespace: str
) -> None:
    group = Group().add("ok", {}).add("bad", {"n": 1}).add("waits", {}, queue="slow")
    group.add_chain(Chain().then("first", {}).then("second", {}, queue="other")).on_complete("merge", {})
    gid = flow.group(group)
    flow.finish(f"{gid}:m0")
    flow.bury(flow.take(f"{gid}:m1"))
    flow.finish(f"{gid}:m3:0")
    flow.bury(flow.take(f"{gid}:m3:1", "other"), "other")
    status = inspector.group_status(inspector.show_task("slow", f"{gid}:m2"))
    assert str(status) == "1 of 4 succeeded, 2 archived"
    assert [(one.queue, one.id, one.kind, one.last_err) for one in status.failed] == [
        ("default", f"{gid}:m1", "bad", "boom"),
        ("other", f"{gid}:m3:1", "second", "boom"),
    ]
    assert f"{gid}:m3:1  second  archived in other\n      boom" in shown(bench_url, namespace, f"{gid}:m2")
    as_json = json.loads(shown(bench_url, namespace, f"{gid}:m2", "--json"))["group"]
    assert [one["state"] for one in as_json["failed"]] == ["archived", "archived"]
    text = page(bench_url, namespace, f"/tasks/slow/{gid}:m2")
    assert f'tasks/other/{gid}:m3:1">second' in text
    assert "1 of 4 succeeded, 2 archived" in text

    inspector.delete_task(f"{gid}:m1")
    ended = inspector.group_status(inspector.find_task(f"{gid}:cb"))
    assert (str(ended), [one.kind for one in ended.failed]) == ("no longer open, 1 archived", ["second"])


def test_members_are_found_beside_too_many_dead_letters_to_scan(
    flow: Flow, inspector: Inspector, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(group_status, "_SCAN", 10)
    gid = flow.group(group_of(30))
    for run in flow.fetch(count=25):
        flow.bury(run)
    flow.redis.zadd(flow.queue("default").archived, {f"x{i}": 1 for i in range(3000)})
    status = inspector.group_status(inspector.show_task("default", f"{gid}:m29"))
    assert str(status) == "0 of 30 succeeded, at least 25 archived"
    assert [one.id for one in status.failed] == [f"{gid}:m{i}" for i in range(20)]


def test_a_task_whose_id_only_looks_so_is_in_no_group(bench: Bench, inspector: Inspector) -> None:
    put_in(bench, State.ARCHIVED, "a:m1", "a:m2", "[b*:cb")
    for task_id in ("a:m1", "[b*:cb"):
        assert inspector.group_status(inspector.show_task("q", task_id)) is None


def sleep(bench: Bench, fields: dict[str, bytes], delay_s: float) -> None:
    run = bench.take("a")
    bench.run(finish.retry(bench.queue, [Retried(run.entry, "a", bench.message("a"), delay_s, fields)]))


def test_a_sleep_is_shown_as_a_sleep(
    bench: Bench, inspector: Inspector, bench_url: str, namespace: str
) -> None:
    stamp = b"%.3f" % (time.time() - 50)
    fields = {"step:stamp": stamp, **Sleeping("earlier", -600).fields, **Sleeping("cool off", 7200).fields}
    sleep(bench, fields, 7200)
    task = inspector.show_task("q", "a")
    assert (list(task.sleeps), task.current_sleep) == (["earlier", "cool off"], "cool off")
    assert task.steps == {"stamp": float(stamp), **task.sleeps}
    fields_, _, steps, sleeps = shown(bench_url, namespace, "q", "a").split("\n\n")
    assert "retry (sleeping)" in fields_
    assert re.fullmatch(r"Completed steps\n  stamp  [\d.]+", steps)
    assert re.fullmatch(
        r"Sleeps\n  earlier  ended \S+Z \(.+ ago\)\n  cool off  until \S+Z \(in .+\)\n", sleeps
    )
    text = page(bench_url, namespace, "/tasks/q/a")
    assert "Waiting</span> until " in text
    assert re.search(r">cool off</span> <small>sleep</small>.*\n.*waiting</span> <small>until ", text)
    assert str(int(task.sleeps["cool off"])) not in text
    inspector.run_task("a", "q")
    assert "cool off  ended early" in shown(bench_url, namespace, "q", "a")


def test_listings_of_steps_decode_no_long_result(
    bench: Bench, inspector: Inspector, bench_url: str, namespace: str
) -> None:
    rows = [{"row": number} for number in range(1000)]
    sleep(bench, {"step:rows": json.dumps(rows).encode(), "step:count": b"1000"}, 60)
    task = inspector.show_task("q", "a", brief=True)
    assert (task.steps, [*task.step_starts]) == ({"rows": None, "count": 1000}, ["rows"])
    assert inspector.show_task("q", "a").steps["rows"] == rows
    assert json.loads(shown(bench_url, namespace, "q", "a", "--json"))["steps"]["rows"] == rows
    assert '  rows  [{"row": 0}, {"row": 1}' in shown(bench_url, namespace, "q", "a")
    assert '[{"row": 0}, {"row": 1}' in html.unescape(page(bench_url, namespace, "/tasks/q/a"))


def test_a_page_lists_only_some_of_many_steps(bench: Bench, bench_url: str, namespace: str) -> None:
    sleep(bench, {f"step:turn {number}": b"1" for number in range(600)}, 60)
    text = page(bench_url, namespace, "/tasks/q/a")
    assert (text.count(">turn "), "And 100 more" in text) == (500, True)


def test_a_sleep_that_ends_early_is_shown_until_its_real_end(bench: Bench, inspector: Inspector) -> None:
    until = round(time.time()) + 7200
    napping = Sleeping("cool off", 16, Wait(until=until, is_sleep=True))
    sleep(bench, Sleeping("earlier", -600).fields | napping.fields, 16)
    task = inspector.show_task("q", "a")
    assert (task.open_sleeps, task.current_sleep) == ({"cool off": until}, "cool off")


def test_the_current_sleep_of_an_earlier_version_is_recognized(bench: Bench, inspector: Inspector) -> None:
    sleep(bench, {}, 7200)
    wakes_at = bench.redis.zscore(bench.queue.retry, "a")
    bench.redis.hset(bench.queue.task("a"), "step:wait", f"{wakes_at - 0.01:.3f}")
    assert inspector.show_task("q", "a").current_sleep == "wait"


def test_the_links_of_a_search_lead_through_all_queues_and_states(
    bencher, bench_url: str, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(find, "_MAX_S", 0.0)
    monkeypatch.setattr(find, "_EXTRA_S", 0.0)
    for name in ("a", "b"):
        bench = bencher(name)
        bench.redis.sadd(bench.namespace.queues, name)
        put_in(bench, State.ARCHIVED, f"needle-{name}0")
        bench.add(f"needle-{name}1", *(f"hay{i}" for i in range(60)), f"needle-{name}2")
    pages, link = [], "?q=needle"
    while link:
        pages.append(page(bench_url, namespace, f"/find{link}"))
        following = re.search(r'href="([^"]+)" rel="next" data-continue', pages[-1])
        link = following and html.unescape(following[1])
    assert re.findall(r'href="./tasks/./(\S+)"', "".join(pages)) == [
        *("needle-a0", "needle-b0", "needle-a2", "needle-a1", "needle-b2", "needle-b1")
    ]
    assert "1 task with “needle” so far" in pages[0]
    assert "of 1 of 126 tasks" in pages[0]
    assert "6 tasks with “needle”<" in pages[-1]
    assert "of 126 tasks." in pages[-1]
    assert "Nothing found so far for" in page(bench_url, namespace, "/find?q=nowhere")
