"""Python and the scripts agree on a task's version, in every state."""

import pytest

from chronosd import State
from chronosd.broker.admin.versions import version_of
from chronosd.broker.tasks.cancel import Cancellation
from chronosd.inspector import shown_tasks
from tests.support.queues.task_states import every_state, put_in


def versions(inspector, state):
    (listed,) = inspector.list_tasks("q", state, brief=True).tasks
    return {version_of(listed), version_of(inspector.show_task("q", "a", brief=True))}


@every_state
@pytest.mark.parametrize("action", ["run", "delete", "cancel"])
def test_a_task_is_changed_only_in_the_version_that_was_read(bench, inspector, state, action):
    def act(version):
        result = getattr(shown_tasks, action)(inspector, "q", {"a": version})
        return result[0].done if action == "cancel" else result["a"]

    put_in(bench, state, "a")
    (version,) = versions(inspector, state)
    before = bench.look()
    refusals = ("stale", "pending", "active", Cancellation.CHANGED, Cancellation.ENDED)
    assert act("unfinished:1.000:0.000") in refusals
    assert bench.look() == before
    assert act(version) not in ("stale", Cancellation.CHANGED)


def test_a_task_that_has_failed_since_is_not_run_but_can_be_cancelled(bench, inspector):
    put_in(bench, State.RETRY, "a")
    (version,) = versions(inspector, State.RETRY)
    bench.redis.zincrby(bench.queue.retry, 60, "a")  # as after the next attempt
    assert shown_tasks.run(inspector, "q", {"a": version}) == {"a": "stale"}
    assert shown_tasks.cancel(inspector, "q", {"a": version})[0].done is Cancellation.REMOVED
