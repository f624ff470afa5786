"""Any key can be paused from its queue or its task, and a paused key is listed."""

import re

import pytest

from tests.support.interfaces.operator import button, operator_at, submit


@pytest.fixture
def operator(bench_url, namespace, tmp_path):
    return operator_at(bench_url, namespace, tmp_path)


def paused_keys(operator):
    rows = re.findall(r"<tr.*?</tr>", operator.get("/queues/default").text, re.DOTALL)
    return [re.search('name="key" value="([^"]*)"', row)[1] for row in rows if "resume-key" in row]


def test_a_typed_key_is_trimmed_on_a_queue_that_keeps_up(flow, operator):
    flow.finish(flow.client.enqueue("k", key="globex").id)
    form = [*button(operator.get("/queues/default"), "pause-key"), ("key", "globex "), ("for", " ")]
    assert "has the key 'globex'. Key globex is paused" in submit(operator, form)
    flow.client.enqueue("k", key="globex")
    assert flow.fetch() == []
    assert paused_keys(operator) == ["globex"]


def test_a_task_pauses_its_own_key_even_if_that_ends_in_a_space(flow, operator):
    task = flow.client.enqueue("k", key="globex ")
    submit(operator, button(operator.get(f"/tasks/default/{task.id}"), "pause-key"))
    assert flow.fetch() == []
    assert paused_keys(operator) == ["globex "]
    submit(operator, button(operator.get("/queues/default"), "resume-key"))
    flow.take(task.id)
