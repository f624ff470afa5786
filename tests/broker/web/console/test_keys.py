"""Any key can be limited or paused from the console, and a paused key is listed."""

import re

import pytest

from chronosd.broker.key_limits import KeyLimit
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


def limit_form(flow, operator, **typed):
    flow.client.enqueue("k", key="acme")
    return [*button(operator.get("/queues/default"), "limit-key"), ("key", "acme"), *typed.items()]


def test_the_form_sets_a_keys_burst(flow, operator, inspector):
    form = limit_form(flow, operator, max_in_flight="", rate_limit="30000/m", burst="15000")
    assert "has its own limits" in submit(operator, form)
    assert inspector.queue_keys("default").keys[0].own_limit == KeyLimit(rate_limit="30000/m", burst=15_000)


@pytest.mark.parametrize("burst", ["0", "1.5", "many"])
def test_a_wrong_burst_is_asked_for_again(flow, operator, inspector, burst):
    answer = operator.post("/do", limit_form(flow, operator, rate_limit="30000/m", burst=burst))
    assert re.search("burst:? must be a", answer.text)
    assert re.search(f'name="burst"[^>]* value="{burst}"', answer.text)
    assert inspector.queue_keys("default").keys[0].own_limit is None


def test_a_queues_page_shows_its_burst(flow, bench_url, namespace, tmp_path):
    flow.client.enqueue("k")
    operator = operator_at(bench_url, namespace, tmp_path, "{default: {rate_limit: 900/m, burst: 200}}")
    assert "at most 900/m with a burst of 200" in operator.get("/queues/default").text


def test_a_task_pauses_its_own_key_even_if_that_ends_in_a_space(flow, operator):
    task = flow.client.enqueue("k", key="globex ")
    submit(operator, button(operator.get(f"/tasks/default/{task.id}"), "pause-key"))
    assert flow.fetch() == []
    assert paused_keys(operator) == ["globex "]
    submit(operator, button(operator.get("/queues/default"), "resume-key"))
    flow.take(task.id)
