"""``redis.credential_provider``: every process logs in with it, and the supervisor never imports it."""

from contextlib import ExitStack

import pytest

from tests.support.servers.cluster import Cluster
from tests.support.servers.plain_client import connect
from tests.support.waiting import wait_until

PROVIDER = """
import os, pathlib, time, redis

HERE = pathlib.Path(__file__).parent
(HERE / f"imported-by-{os.getpid()}").touch()

class Tokens(redis.CredentialProvider):
    def get_credentials(self):
        time.sleep(0.6)
        return "app", (HERE / "token").read_text()
"""


@pytest.mark.parametrize("is_cluster", [False, True], ids=["server", "cluster"])
def test_the_daemon_gets_a_new_token_when_the_old_one_expires(daemon, fresh_server, tmp_path, is_cluster):
    with ExitStack() as stack:
        place = stack.enter_context(Cluster(tmp_path)) if is_cluster else fresh_server
        servers = [node.server for node in place.nodes] if is_cluster else [fresh_server]
        admins = [stack.enter_context(connect(server.url)) for server in servers]
        one = daemon(redis={"url": place.url, "credential_provider": "tokens:Tokens"})
        folder = one.config_path.parent
        (folder / "tokens.py").write_text(PROVIDER)

        def issue(token):
            (folder / "token").write_text(token)
            for redis in admins:
                redis.execute_command("ACL SETUSER", "default", "resetpass", ">admin")
                redis.execute_command("ACL SETUSER", "app", "on", "resetpass", f">{token}", "~*", "+@all")
                redis.execute_command("CLIENT KILL", "USER", "app")

        issue("first" * 1000)
        one.start()
        issue("second")
        done = one.run_command("enqueue", "count", "--delay", "50ms", "-c", str(one.config_path))
        assert done.returncode == 0, done.stderr
        wait_until(one.ledger.ends, what="the delayed task")
        assert not (folder / f"imported-by-{one.pid}").exists()
        assert one.stop() == 0


def test_check_imports_the_provider(daemon, redis_url):
    one = daemon(redis={"url": redis_url, "credential_provider": "nowhere:tokens"})
    done = one.run_command("check", "-c", str(one.config_path))
    assert done.returncode == 78
    assert "redis.credential_provider: No module named 'nowhere'" in done.stderr
