"""Pools in check, status, top, the metrics and the console."""

import re

import pytest

from tests.support.daemons.pools import HEAVY, TWO_POOLS, sizes, wait_for
from tests.support.interfaces.browser import expect, log_in
from tests.support.interfaces.scrape import address, get, scrape, total
from tests.support.waiting import wait_until


def output(one, *words):
    return " ".join(one.run_command(*words).stdout.split())


def test_check_shows_shares_within_each_pool_and_the_cost_of_recycling(daemon):
    pools = {"heavy": HEAVY | {"recycle": {"max_tasks": 1}}}
    shown = output(daemon(queues={"default": 3, "mail": 1, "ocr": 1}, pools=pools), "check")
    assert "default 3 75% default mail 1 25% default ocr 1 100% heavy" in shown
    assert "heavy 2 1 main thread 1 task" in shown
    assert "3 workers in 2 pools, with up to 10 tasks in total" in shown
    assert "per task in pool heavy; `preload: true` avoids this" in shown


def test_status_top_and_metrics_show_the_load_of_each_pool(daemon, client):
    one = daemon(**TWO_POOLS, http={"listen": "127.0.0.1:0"}).start()
    pid = wait_for(one, "start", client.enqueue("sync", {"until": "go"}, queue="ocr")).pid
    assert re.search(f"heavy 2 of 2 1 1 ocr .* heavy {pid} ", output(one, "status"))
    wait_until(lambda: "tasks in pools: default 0 of 8, heavy 1 of 2" in output(one, "top", "--once"))

    wait_until(lambda: total(scrape(address(one)), "chronos_pool_active_tasks", pool="heavy") == 1)
    series = scrape(address(one))
    assert series["chronos_workers", frozenset({("state", "ready")})] == 3
    assert total(series, "chronos_pool_workers", pool="heavy", state="ready") == 2
    assert total(series, "chronos_pool_capacity", pool="default") == 8
    assert total(series, "chronos_queue_pool", pool="heavy", queue="ocr") == 1
    assert total(series, "chronos_worker_pool", pool="heavy") == 2
    assert get(address(one), "/")[1].count(">heavy<") == 2


@pytest.mark.slow
@pytest.mark.browser
def test_the_console_scales_one_pool(daemon, tab):
    one = daemon(**TWO_POOLS, http={"listen": "127.0.0.1:0", "console": True}).start()
    page = tab()
    log_in(page, one, "active")
    row = page.locator(".pools tr", has_text="heavy")
    row.get_by_label("Workers").fill("1")
    row.get_by_role("button", name="Scale").click()
    expect(page.get_by_text("The pool heavy of this daemon will have 1 worker")).to_be_visible()
    assert sizes(one) == {"default": 1, "heavy": 1}
