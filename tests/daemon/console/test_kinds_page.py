"""The page Kinds in a browser."""

import pytest

from chronosd.broker import server
from chronosd.broker.admin.history import Counts, KindCounts, add_history
from tests.support.interfaces.browser import expect, log_in
from tests.support.queues.bench import Bench


@pytest.mark.slow
@pytest.mark.browser
def test_a_long_kind_wraps_instead_of_widening_the_page(daemon, redis, runner, namespace, tab):
    bench, kind = Bench(redis, runner, namespace, "default"), "shop.billing.tasks." + "recalculate_" * 8
    minute = int(bench.run(server.time())) // 60 - 10
    for offset, run_ms in enumerate((64, 64, 185)):
        kinds = {kind: KindCounts(12_000, 150, 12_000 * run_ms, (0,) * (5 + offset // 2) + (12_000,))}
        counts = Counts(kinds=kinds, reloads=offset % 2)
        runner.run_many(add_history(bench.namespace, "a-1", minute + offset, counts))
    page = tab()
    log_in(page, daemon(http={"listen": "127.0.0.1:0", "console": True}).start(), "kinds")
    expect(page.locator("tbody tr")).to_contain_text("recalculate")
    for width in (390, 768, 932, 1280):
        page.set_viewport_size({"width": width, "height": 800})
        assert page.evaluate("document.documentElement.scrollWidth") == width
