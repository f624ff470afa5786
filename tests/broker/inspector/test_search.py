"""What the console needs to find tasks among many, and to run or delete those that were ticked."""

from typing import Any

import pytest

from chronosd import Inspector
from chronosd.broker.commands import BATCH_BYTES
from chronosd.errors import InvalidTask
from chronosd.inspector.inspector import FoundTasks
from chronosd.task import State
from chronosd.web.console.find import _search
from tests.support.queues.bench import Bench
from tests.support.queues.task_states import put_in
from tests.support.servers.proxy import Proxy
from tests.support.waiting import LONG_S


def search(inspector: Inspector, state: State, within_s: float = 60.0, **conditions: Any) -> FoundTasks:
    """A search with more time than by default: on a busy machine it may see few tasks within that."""
    return inspector.search_tasks("q", state, within_s=within_s, **conditions)


def pages(inspector: Inspector, state: State, **conditions: Any) -> list[FoundTasks]:
    """The results of a search that is carried on to its end."""
    found = [search(inspector, state, **conditions)]
    while found[-1].next:
        found.append(search(inspector, state, after=found[-1].next, **conditions))
    return found


def ids(page: FoundTasks) -> list[str]:
    return [task.id for task in page.tasks]


@pytest.mark.parametrize("state", list(State), ids=lambda state: state.label)
def test_every_task_is_on_one_page_and_the_newest_or_next_is_on_the_first(
    bench: Bench, inspector: Inspector, state: State
) -> None:
    names = [f"t{i}" for i in range(7)]
    for name in names:
        put_in(bench, state, name)
    found = pages(inspector, state, limit=3)
    expected = names[::-1] if state in (State.PENDING, State.ARCHIVED, State.COMPLETED) else names
    assert [ids(page) for page in found] == [expected[:3], expected[3:6], expected[6:]]
    assert [(page.seen, page.total) for page in found] == [(3, 7), (6, 7), (7, 7)]
    assert len(pages(inspector, state, limit=7)) == 1


def test_tasks_are_found_by_kind_and_by_a_text(bench: Bench, inspector: Inspector) -> None:
    put_in(bench, State.ARCHIVED, *(f"other{i}" for i in range(500)))
    put_in(bench, State.ARCHIVED, "mara-a", kind="k")
    put_in(bench, State.ARCHIVED, "b", kind="k", payload='{"to":"Mära@example.com"}'.encode())
    put_in(bench, State.ARCHIVED, "c", last_err="MARA is away")
    put_in(bench, State.ARCHIVED, "d", kind="mail:tamara")
    put_in(bench, State.ARCHIVED, *(f"more{i}" for i in range(300)))
    assert [ids(page) for page in pages(inspector, State.ARCHIVED, text="mara")] == [["d", "c", "mara-a"]]
    assert ids(search(inspector, State.ARCHIVED, text='"to": "mära@')) == ["b"]
    assert ids(search(inspector, State.ARCHIVED, kind="k")) == ["b", "mara-a"]
    assert ids(search(inspector, State.ARCHIVED, kind="k", text="example")) == ["b"]
    last = search(inspector, State.ARCHIVED, text="nowhere")
    assert last == FoundTasks((), "", 804, 804)


def test_dead_letters_are_found_by_time_without_reading_older_ones(
    bench: Bench, inspector: Inspector
) -> None:
    put_in(bench, State.ARCHIVED, *(f"t{i}" for i in range(300)))
    bench.redis.zadd(bench.queue.archived, {f"t{i}": 1000 + i for i in range(300)})
    found = search(inspector, State.ARCHIVED, since=1298.0)
    assert (ids(found), found.next, found.seen) == (["t299", "t298"], "", 2)
    assert inspector.purge("q", ["archived"], since=1298.0).moved == 2


def test_a_search_that_takes_too_long_says_how_far_it_came_and_goes_on_there(
    bench: Bench, inspector: Inspector
) -> None:
    put_in(bench, State.ARCHIVED, "t0", "t1", "t2", payload=b'"%s"' % (b"x" * 20_000))
    first = search(inspector, State.ARCHIVED, within_s=0.0, text="t0")
    assert (first.tasks, first.seen, first.total) == ((), 1, 3)
    put_in(bench, State.ARCHIVED, "newer")
    found = pages(inspector, State.ARCHIVED, within_s=0.0, text="t0")
    assert [one.id for page in found for one in page.tasks] == ["t0"]
    assert ids(search(inspector, State.ARCHIVED, after=first.next)) == ["t1", "t0"]


def test_a_search_whose_time_is_over_looks_through_the_short_tasks_that_it_has_read(
    bench: Bench, inspector: Inspector
) -> None:
    """If Redis was slow or far away, every page of the console had one task."""
    put_in(bench, State.ARCHIVED, *(f"t{i:03}" for i in range(120)))
    assert [len(page.tasks) for page in pages(inspector, State.ARCHIVED, within_s=0.0)] == [50, 50, 20]
    found = pages(inspector, State.ARCHIVED, within_s=0.0, text="t069")
    assert [(ids(page), page.seen) for page in found] == [([], 50), (["t069"], 100), ([], 120)]


def test_the_console_searches_more_than_one_state_if_redis_is_slow(bench: Bench, proxy: Proxy) -> None:
    put_in(bench, State.ACTIVE, "other")
    put_in(bench, State.ARCHIVED, "wanted")
    with Inspector(proxy.url_of(db=7), namespace=bench.namespace.prefix, timeout=LONG_S) as inspector:
        search(inspector, State.ACTIVE)  # connects, and loads the scripts
        proxy.mode = "delay"
        found = _search(inspector, [("q", State.ACTIVE), ("q", State.ARCHIVED)], "wanted")
    assert [task.id for task in found["tasks"]] == ["wanted"]


@pytest.mark.parametrize("after", ["x", "5", "_", "-5_3", "1-1_3"])
def test_a_wrong_place_to_go_on_is_refused(inspector: Inspector, after: str) -> None:
    with pytest.raises(ValueError, match="after"):
        inspector.search_tasks("q", State.ARCHIVED, after=after)
    with pytest.raises(InvalidTask):
        inspector.search_tasks("a b", State.ARCHIVED)


def test_selected_tasks_are_run_with_one_entry_in_the_log(bench: Bench, inspector: Inspector) -> None:
    put_in(bench, State.ARCHIVED, "a", "b", last_err="boom", retried=3)
    put_in(bench, State.SCHEDULED, "later")
    lock = bench.queue.unique("mail:send", "0" * 64)
    put_in(bench, State.ARCHIVED, "locked", unique_key=lock)
    put_in(bench, State.ACTIVE, "running", unique_key=lock)
    bench.redis.set(lock, "running")
    long = b'{"text":"%s"}' % (b"x" * (BATCH_BYTES // 4))
    put_in(bench, State.ARCHIVED, "long", payload=long, retried=3)
    put_in(bench, State.PENDING, "waiting")
    chosen = ["a", "later", "locked", "running", "waiting", "long", "gone"]
    assert inspector.run_tasks("q", chosen) == {
        "a": "moved",
        "later": "moved",
        "locked": "duplicate",
        "running": "active",
        "waiting": "pending",
        "long": "moved",
        "gone": "absent",
    }
    bench.look().check()
    assert bench.look().places("b") == [State.ARCHIVED]
    assert (bench.stored("a").retried, bench.stored("long").retried) == (0, 0)
    (action,) = inspector.actions()
    assert (action.action, action.queue, action.count, action.task) == ("task run", "q", 3, "")


def test_selected_tasks_are_deleted_with_one_entry_in_the_log(bench: Bench, inspector: Inspector) -> None:
    put_in(bench, State.ACTIVE, "running")
    put_in(bench, State.ARCHIVED, "a", "b", "c")
    put_in(bench, State.PENDING, "waiting")
    assert inspector.delete_tasks("q", ["a", "b", "waiting", "running", "gone"]) == {
        "a": "deleted",
        "b": "deleted",
        "waiting": "deleted",
        "running": "active",
        "gone": "absent",
    }
    assert inspector.delete_tasks("q", ["c"]) == {"c": "deleted"}
    assert set(bench.look().hashes) == {"running"}
    newest, first = inspector.actions()
    assert (first.action, first.count, first.task) == ("task rm", 3, "")
    assert (newest.action, newest.count, newest.task) == ("task rm", 1, "c")


def test_a_selection_of_none_does_nothing_and_one_of_too_many_is_refused(inspector: Inspector) -> None:
    assert inspector.run_tasks("q", []) == inspector.delete_tasks("q", []) == {}
    assert inspector.actions() == ()
    for change in (inspector.run_tasks, inspector.delete_tasks):
        with pytest.raises(ValueError, match="at most 200"):
            change("q", [str(i) for i in range(201)])


def test_what_matches_is_run_or_deleted_up_to_an_instant(bench: Bench, inspector: Inspector) -> None:
    """A confirmation names how many tasks there are: those that are archived after it are left alone."""
    put_in(bench, State.ARCHIVED, "a1", kind="k")
    put_in(bench, State.ARCHIVED, "b1", "b2", kind="k", last_err="busy")
    put_in(bench, State.ARCHIVED, "b3", last_err="busy")
    bench.redis.zadd(bench.queue.archived, {"a1": 100, "b1": 100, "b2": 200, "b3": 100})
    assert inspector.run_all("q", kind="k", text="busy", until=150).moved == 1
    assert bench.look().waiting == ["b1"]
    assert inspector.purge("q", ["archived"], kind="k", text="a1", until=150).moved == 1
    assert set(bench.look().sets[State.ARCHIVED]) == {"b2", "b3"}


@pytest.mark.parametrize(
    ("stored", "shown"),
    [
        ({"payload": b'{"order": 50, "lines": [1, 2]}'}, '"order":50'),
        ({"payload": b'{"order": 50, "lines": [1, 2]}'}, '50,"lines":[1,2]'),
        ({"payload": b'{"order":50}'}, '"order": 50'),
        ({"payload": b'{"text":"%b","order":50}' % (b"x" * 100_000)}, '"order":50'),
        ({"payload": '{"to":"a\u200bb"}'.encode()}, r"a\u200bb"),
        ({"last_err": "\x1b[31mdeclined"}, r"\x1b[31mdeclined"),
        ({"last_err": "1 validation error\n  day"}, "validation error day"),
    ],
    ids=["compact", "a list", "pretty", "long", "zero width", "a colour", "a line break"],
)
def test_a_text_as_a_page_shows_it_selects_the_same_task_for_a_search_and_an_action(
    bench: Bench, inspector: Inspector, stored: dict[str, Any], shown: str
) -> None:
    put_in(bench, State.ARCHIVED, "wanted", **stored)
    put_in(bench, State.ARCHIVED, "other", payload=b'{"order":5,"to":"ab"}', last_err="day: validation error")
    assert ids(search(inspector, State.ARCHIVED, text=shown, brief=True)) == ["wanted"]
    assert inspector.count_tasks("q", ["archived"], text=shown).states == {"archived": 1}
    assert inspector.purge("q", ["archived"], text=shown).moved == 1
    assert ids(search(inspector, State.ARCHIVED)) == ["other"]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("4711", {"4711", "by-argument"}),
        ("47110815", set()),
        ("face", set()),
        ("aaaa", set()),
        ("47110815-", {"47110815-aaaa-4711"}),
        ("FACE4711", {"face4711-aaaa"}),
        ("order-", {"order-4711"}),
    ],
)
def test_an_id_matches_as_a_whole_or_by_a_prefix_that_is_no_coincidence(client, inspector, text, expected):
    for task_id in ("4711", "47110815-aaaa-4711", "face4711-aaaa", "order-4711"):
        client.enqueue("k", {}, task_id=task_id)
    client.enqueue("k", {"number": 4711}, task_id="by-argument")
    assert {task.id for task in inspector.search_tasks("default", "pending", text=text).tasks} == expected
    assert inspector.purge("default", text=text).moved == len(expected)
