"""The image, the pod and the autoscaling examples of the manual's page about containers."""

import re
import subprocess
from fnmatch import fnmatch

import pytest
import yaml

from chronosd.broker.keys import Namespace
from chronosd.ipc.metrics import QUEUE_TASKS
from chronosd.task import State
from tests.support.manual.documents import DOCUMENTS, blocks


def kubernetes_example(key):
    (example,) = (block[key] for block in map(yaml.safe_load, blocks("containers", "yaml")) if key in block)
    return example


def test_the_image_names_its_user_by_number_as_run_as_non_root_requires():
    (dockerfile,) = blocks("containers", "dockerfile")
    (user,) = re.findall(r"^USER (\S+)$", dockerfile, re.MULTILINE)
    assert user.isdigit()
    assert int(user) != 0
    assert f"useradd -u {user} " in dockerfile, "that user must own the runtime directory"
    assert kubernetes_example("spec")["securityContext"]["runAsNonRoot"] is True


def test_the_image_has_neither_the_daemons_state_nor_the_manuals_secret_files():
    (ignored,) = blocks("containers", "dockerignore")
    patterns = [line.removeprefix("**/") for line in ignored.splitlines()]
    manual = "".join(DOCUMENTS.values())
    secrets = set(re.findall(r"(?:password|users|session_key)_file: (?!null)([\w-]+)", manual))
    assert secrets >= {"redis-password", "users"}
    for name in (".chronosd", ".env", *secrets):
        assert any(fnmatch(name, pattern) for pattern in patterns), name
    for name in ("chronos.yaml", "requirements.txt", "reset-password", "chronosd-5.0.0-py3-none-any.whl"):
        assert not any(fnmatch(name, pattern) for pattern in patterns), name


def test_keda_finds_the_stream_from_its_own_kubernetes_namespace():
    (trigger,) = kubernetes_example("triggers")
    assert re.fullmatch(r"[\w-]+\.[\w-]+\.svc\.cluster\.local:\d+", trigger["metadata"]["address"])
    assert trigger["metadata"]["stream"] == Namespace("chronos").queue("default").stream


@pytest.mark.promtool
def test_the_scaling_query_counts_each_pending_and_active_task_once(tmp_path):
    (query,) = re.findall(rf"```\w*\n([^`]*{QUEUE_TASKS}[^`]*)```", DOCUMENTS["containers"])
    tasks = {State.PENDING: 3, State.ACTIVE: 40, State.SCHEDULED: 500, State.RETRY: 6000}
    series = [
        {
            "series": f'{QUEUE_TASKS}{{instance="{daemon}", queue="{queue}", state="{state.label}"}}',
            "values": str(count),
        }
        for daemon in ("a", "b", "c")
        for queue in ("default", "mail")
        for state, count in tasks.items()
    ]
    expected = {"expr": query, "eval_time": "0m", "exp_samples": [{"labels": "{}", "value": 2 * (3 + 40)}]}
    test = {"interval": "1m", "input_series": series, "promql_expr_test": [expected]}
    (tmp_path / "test.yaml").write_text(yaml.safe_dump({"tests": [test]}))
    done = subprocess.run(
        ["promtool", "test", "rules", "test.yaml"], cwd=tmp_path, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stdout + done.stderr
