"""Groups whose members each carry a long result or a long callback."""

from base64 import b64decode

import pytest

from chronosd import Chain, Group
from chronosd.broker.tasks.follow_ups import FollowUp, deliver_follow_up


def group_of_200(callback_args):
    group = Group().on_complete("merge", callback_args)
    for _ in range(200):
        group.add("member")
    return group


def test_200_members_get_a_result_of_170_kb(flow, client):
    result = b'"%b"' % (b"x" * 170_000)
    chain = client.enqueue_chain(Chain().then("first").then_group(group_of_200({})))
    run = flow.take(chain.first.id)
    (stage,) = flow.kept(run, result).follow
    assert sum(len(word) for word in stage.words if isinstance(word, bytes)) < 2 * len(result), "sent once"
    flow.succeed(run, result)
    assert len(flow.open_members(f"{chain.id}:1")) == 200
    assert b64decode(flow.message(f"{chain.id}:1:m199").workflow["prev_result"]) == result


@pytest.mark.parametrize("is_first", [True, False])
def test_200_members_lead_to_a_callback_of_70_kb(flow, client, is_first):
    before = Chain() if is_first else Chain().then("first")
    chain = client.enqueue_chain(before.then_group(group_of_200("x" * 70_000)))
    for _ in range(200 if is_first else 201):
        flow.succeed(*flow.fetch())
    assert len(flow.message(f"{chain.id}:{0 if is_first else 1}:cb").payload) == 70_002


def test_a_record_with_whole_messages_as_version_0_1_wrote_it_begins_its_group(flow, client):
    chain = client.enqueue_chain(Chain().then("first").then_group(group_of_200({})))
    (stage,) = flow.kept(flow.take(chain.first.id), b"1").follow
    each = [word for task in stage.tasks for word in (*task.address.words, task.msg)]
    words = ("group", *stage.group.keys, 200, *stage.group.message, *each)
    assert flow.run(deliver_follow_up(FollowUp(flow.queue("other"), "1-0", b"", words))) == "delivered"
    assert [run.msg for run in flow.fetch(count=200)] == [task.msg for task in stage.tasks]
