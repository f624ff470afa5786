"""The restore procedure in the manual."""

import subprocess

from redis import Redis

from chronosd import Client, Inspector
from chronosd.broker.embedded.server import EmbeddedServer
from tests.support.manual.documents import blocks
from tests.support.waiting import LONG_S


def test_a_snapshot_is_restored_as_the_manual_says(tmp_path):
    data, backup = tmp_path / "data", tmp_path / "backup.rdb"
    with EmbeddedServer(data).start() as server, Client(server.url, timeout=LONG_S) as client:
        client.enqueue("mail", task_id="before")
        client.enqueue("mail", task_id="delayed", delay="1h")
        with Redis.from_url(server.url) as admin:
            admin.save()  # the file that `redis-cli --rdb` downloads
        (data / "dump.rdb").rename(backup)
        client.enqueue("mail", task_id="after")

    (restore,) = (block for block in blocks("redis", "sh") if "appendonly.aof" in block)
    subprocess.run(["sh", "-ec", restore.replace("/path/to", str(tmp_path))], cwd=data, check=True)

    with EmbeddedServer(data).start() as server, Inspector(server.url, timeout=LONG_S) as inspector:
        assert [task.id for task in inspector.list_tasks("default", "pending").tasks] == ["before"]
        assert [task.id for task in inspector.list_tasks("default", "scheduled").tasks] == ["delayed"]
