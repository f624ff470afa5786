"""Headers reach middleware and handlers, and all that follows their task."""

import json

import pytest

from chronosd import Chain, Group, trace
from tests.daemon.enqueueing.tasks import fail, report, stumble
from tests.support.waiting import wait_until

HEADERS = {"tenant": 'Zoë \n"%s', "request": "7"}
PARENT = f"00-{'a' * 32}-{'b' * 16}-01"


def test_they_survive_a_retry_and_are_inherited_but_do_not_leak(site):
    tenant, child = site.client.result(site.client.enqueue(stumble.bind(), headers=HEADERS))
    assert tenant == HEADERS["tenant"]
    assert site.client.result(child) == {"headers": {"tenant": tenant}, "trace": ""}
    assert site.client.result(site.client.enqueue(report.bind()))["headers"] == {}


def test_they_travel_through_chains_groups_and_callbacks_beside_the_trace(site):
    group = Group().add(report.bind()).add(report.bind(), queue="b").on_complete(report.bind(), queue="c")
    with trace.use(PARENT, "k=v"):
        chain = Chain().then_group(group).then(report.bind()).then_group(group)
        chain_id = site.client.enqueue_chain(chain, headers=HEADERS).id
    wait_until(lambda: site.client.status(f"{chain_id}:2:cb").result)
    for part in ("0:m0", "0:m1", "0:cb", "1", "2:m0", "2:m1", "2:cb"):
        assert site.client.result(f"{chain_id}:{part}") == {"headers": HEADERS, "trace": f"{PARENT} k=v"}


def test_on_dead_letter_gets_headers_and_arguments(site):
    def results():
        return [site.client.result(one.id) for one in site.inspector.list_tasks("c", "completed").tasks]

    task = site.client.enqueue(fail.bind(7), headers=HEADERS)
    wait_until(lambda: {"id": task.id, "args": {"user": 7}, "headers": HEADERS} in results())
    group = Group().add(fail.bind(1), delay="1h").on_complete(fail.bind(8))
    info = site.client.enqueue_group(group, headers=HEADERS)
    site.client.cancel(info.members[0].id)
    expected = {"id": info.callback_id, "args": {"user": 8}, "headers": HEADERS}
    wait_until(lambda: expected in results())


@pytest.mark.parametrize("site", ["server"], indirect=True)
def test_the_command_line_sets_and_shows_them(site):
    run = site.daemon.run_command
    run("enqueue", "any", "--in", "1h", "--id", "shown", "--header", "tenant=a=b", "--header", "empty=")
    assert json.loads(run("task", "show", "shown", "--json").stdout)["headers"] == {
        "tenant": "a=b",
        "empty": "",
    }
    assert '"a=b"' in run("task", "show", "shown").stdout
