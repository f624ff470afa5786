"""An application's own Prometheus metrics: the manual's recipe, and the warning that leads to it."""

import json

import httpx
import pytest

from tests.support.daemons.running import Application
from tests.support.manual.documents import blocks
from tests.support.processes import wait_gone
from tests.support.servers.ports import free_ports
from tests.support.waiting import LONG_S

HANDLERS = """
    from monitoring import ORDERS

    def order(task):
        ORDERS.inc()
"""


@pytest.mark.parametrize("preload", [False, True])
def test_the_recipe_adds_up_all_workers_across_a_reload(daemon, client, tmp_path, preload):
    (port,) = free_ports(1)
    (recipe,) = (block for block in blocks("metrics", "python") if block.startswith("# monitoring.py"))
    (tmp_path / "counts").mkdir()
    keys = {"handlers": {"order": "handlers:order"}, "lifespan": "monitoring:lifespan", "preload": preload}
    one = daemon(
        handlers=HANDLERS, config=keys, workers=2, env={"PROMETHEUS_MULTIPROC_DIR": str(tmp_path / "counts")}
    )
    (one.directory / "monitoring.py").write_text(recipe.replace("9981", str(port)))
    app = Application(one.start(), client)
    for total in (20, 40):
        for info in app.backlog(["order"], 20):
            app.result(info)
        old = one.worker_pids()
        assert one.ask("restart" if total == 20 else "reload", wait=True)["ok"]
        wait_gone(old)
        for _ in range(5):
            page = httpx.get(f"http://127.0.0.1:{port}/metrics", trust_env=False, timeout=LONG_S).text
            assert f"shop_orders_total {total}.0" in page
    assert one.stop() == 0


@pytest.mark.parametrize("preload", [False, True])
def test_check_warns_of_a_port_that_the_imports_open(daemon, preload):
    (port,) = free_ports(1)
    source = f"""
        import prometheus_client
        prometheus_client.start_http_server({port}, "127.0.0.1")

        def order(task): ...
    """
    one = daemon(handlers=source, config={"handlers": {"order": "handlers:order"}, "preload": preload})
    (warning,) = json.loads(one.run_command("check", "--json").stdout)["warnings"]
    assert f"the application listens on 127.0.0.1:{port}" in warning["message"]
    assert "chronosd help metrics" in warning["message"]
