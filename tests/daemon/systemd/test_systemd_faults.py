"""``systemctl reload`` with the supplied unit, while the server restarts or the password is wrong."""

import time

import pytest

from chronosd import Client, TaskFailed
from tests.support.faults.server_faults import FaultyServer
from tests.support.waiting import LONG_S, wait_until

pytestmark = [pytest.mark.systemd, pytest.mark.slow]
HANDLERS = """\
from tests.support.apps.jobs import count

async def job(task):
    await count(task)
    return 42
"""


@pytest.fixture
def faulty(tmp_path):
    with FaultyServer(tmp_path) as server:
        yield server


@pytest.fixture
def client_url(faulty):
    return faulty.primary.url


@pytest.fixture
def one(faulty, service):
    """A started service that logs in with the password in ``redis-password``."""
    made = service()
    made.write_handlers(HANDLERS)
    made.write_config(
        redis={"url": faulty.url, "password_file": "redis-password"}, handlers={"job": "handlers:job"}
    )
    write_password(made, faulty.password_file.read_text())
    made.start()
    return made


def write_password(service, password):
    (service.config_path.parent / "redis-password").write_text(password)
    service.machine.run("chgrp", "chronosd", "/etc/chronosd/redis-password")
    service.machine.run("chmod", "640", "/etc/chronosd/redis-password")


def result_of_new_task(client: Client):
    return client.result(client.enqueue("job", {}, retention="1h"), timeout=LONG_S)


def test_tasks_that_outlast_a_reload_and_end_while_redis_restarts_run_once(one, faulty, client):
    held = {"until": f"/var/lib/{one.name}/go"}
    with_result = client.enqueue("job", held, max_retry=0, retention="1h")
    with_error = client.enqueue("job", held | {"fail": 9}, max_retry=0)
    wait_until(lambda: len(one.ledger.starts()) == 2, what="running tasks")
    old = one.workers()
    one.systemctl("reload")
    with faulty.restart():
        (one.state_dir / "go").touch()
        wait_until(lambda: len(one.ledger.ends()) == 1, what="the result")
        time.sleep(2.5)  # longer than a worker waits for Redis at a stop
    assert client.result(with_result, timeout=LONG_S) == 42
    with pytest.raises(TaskFailed, match="told to fail"):
        client.result(with_error, timeout=LONG_S)
    wait_until(lambda: not old & one.workers(), what="the exit of the old workers")
    assert one.ledger.starts() == {with_result.id: 1, with_error.id: 1}
    one.wait_show(ActiveState="active", NRestarts="0", StatusText="2 of 2 workers running")


def test_a_reload_with_a_wrong_password_fails_and_the_old_workers_go_on(one, faulty, client):
    assert result_of_new_task(client) == 42
    old = one.workers()
    write_password(one, "wrong")
    assert one.systemctl("reload", check=False).returncode != 0
    wait_until(lambda: "WRONGPASS" in one.journal_text("-p", "err"), what="the reason in the journal")
    assert result_of_new_task(client) == 42
    assert one.workers() == old
    assert one.show("ActiveState", "SubState", "NRestarts") == ("active", "running", "0")

    write_password(one, faulty.password_file.read_text())
    one.systemctl("reload")
    wait_until(lambda: not old & one.workers(), what="the exit of the old workers")
    assert result_of_new_task(client) == 42
