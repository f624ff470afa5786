"""Celery's own integration tests of tasks, canvas and inspect, from its sources, against a daemon."""

from pathlib import Path

import pytest

from tests.support.apps.celery_suite import RUN_LIMIT_S, run_suite
from tests.support.waiting import LONG_S

_STATE = "reads the worker's state in the process of the test"
_SIGNAL = "expects the worker's signal task_received in the process of the test"
_LOG = "expects the worker's log in the process of the test"
IN_ONE_PROCESS = {
    "test_tasks::test_send_task_without_ignore_result_stores_result": _STATE,
    "test_tasks::test_send_task_without_ignore_result_uses_task_ignore_result": _STATE,
    "test_task_redis_result_backend::test_retry_preserves_ignore_result_false": _STATE,
    "test_task_redis_result_backend::test_retry_preserves_ignore_result_true": _STATE,
    "test_signal_bound_method_receivers::test_disconnect_leaves_other_instance_connected": _SIGNAL,
    "test_signal_bound_method_receivers::test_each_instance_receives": _SIGNAL,
    "test_signal_bound_method_receivers::test_other_instance_receives_after_garbage_collection": _SIGNAL,
    "test_stamping_mechanism::test_err_linking_stamped_sig": _SIGNAL,
    "test_stamping_mechanism::test_linking_stamped_sig": _SIGNAL,
    "test_stamping_mechanism::test_task_received_has_access_to_stamps": _SIGNAL,
    "test_task_replacement::test_replaced_task_nesting_chain": _SIGNAL,
    "test_task_replacement::test_replaced_task_nesting_level_0": _SIGNAL,
    "test_task_replacement::test_replaced_task_nesting_level_1": _SIGNAL,
    "test_trace_log_arguments::test_task_failed": _LOG,
    "test_trace_log_arguments::test_task_success": _LOG,
    "test_Inspect::test_hello_stamps_received_revoked_ids_locally": _STATE,
    "test_Inspect::test_stats": "expects the worker's pid to be that of the test",
}
"""These need the worker that Celery's fixture runs in a thread, and fail on `celery worker` too."""

DISABLED_BY_CELERY = {
    "test_tasks::test_multiprocess_producer": "skipped as broken",
    "test_tasks::test_multithread_producer": "skipped as broken",
    "test_tasks::test_task_accepted": "skipped as flaky",
    "test_chain::test_chord_header_id_duplicated_on_rabbitmq_msg_duplication": "only for RabbitMQ",
    "test_chord::test_error_propagates_from_chord": "expected to fail with the Redis backend",
    "test_chord::test_redis_subscribed_channels_leak": "expected to fail",
}

REFUSED = {
    "test_Inspect::test_clock": "clock",
    "test_Inspect::test_conf": "conf",
    "test_Inspect::test_registered": "registered with attributes",
    "test_Inspect::test_report": "report",
    "test_Inspect::test_revoked": "revoked",
    "test_tasks::test_revoke_keeps_state_of_task_started_elsewhere": "revoke with a reply",
    "test_tasks::test_revoke_by_stamped_headers_no_match": "revoke_by_stamped_headers",
    "test_tasks::test_revoked_by_headers_complex_canvas": "revoke_by_stamped_headers",
    "test_tasks::test_revoked_by_headers_simple_canvas": "revoke_by_stamped_headers",
}
"""These send a control command that raises NotSupported. The last one also fails on `celery worker`."""

FLAKY = {
    "test_chord::test_reapplying_frozen_chord_dispatches_body_again": (
        "Celery clears the mark of a finished chord only before it sends the last header task, and ignores a "
        "task that ends earlier; a daemon often is that fast, and `celery worker` is if the caller pauses"
    ),
}
"""These depend on a race within Celery."""


@pytest.mark.slow
@pytest.mark.celery_sources
@pytest.mark.timeout(RUN_LIMIT_S + LONG_S)
def test_celerys_tests_of_tasks_and_canvas_pass(tmp_path: Path) -> None:
    results = run_suite(tmp_path, "chronosd", IN_ONE_PROCESS | DISABLED_BY_CELERY | REFUSED | FLAKY)
    assert not results.failures, results.failures
    # a skip or an expected failure could hide a fault of the adapter
    others = {name: word for name, word in results.outcomes.items() if word not in ("passed", "xpassed")}
    assert others == {}
    assert len(results.outcomes) > 270
