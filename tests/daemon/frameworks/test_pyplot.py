"""Each attempt draws on its own figures of pyplot."""

import pytest

from chronosd.testing import run
from tests.support.daemons.running import Application
from tests.support.waiting import LONG_S

pytestmark = pytest.mark.matplotlib

CHARTS = f"""
    import os, threading
    from concurrent.futures import ThreadPoolExecutor

    os.environ["MPLBACKEND"] = "agg"
    together, shared_pool = threading.Barrier(3), ThreadPoolExecutor(1)

    def chart(task):
        import matplotlib.pyplot as plt

        def read():
            seen.append([int(line.get_ydata()[0]) for line in plt.gca().lines])

        seen = []
        plt.plot([task.args])
        together.wait({LONG_S})
        read()
        helper = threading.Thread(target=read)
        helper.start()
        helper.join()
        shared_pool.submit(read).result()
        together.wait({LONG_S})
        return seen
"""


def test_concurrent_tasks_and_their_helper_threads_see_only_their_own_chart(daemon, client):
    one = daemon(
        handlers=CHARTS, config={"handlers": {"chart": "handlers:chart"}, "concurrency": 3, "workers": 1}
    )
    app = Application(one.start(), client)
    for customers in ((1, 2, 3), (4, 5, 6)):  # no task closes its figure
        tasks = [app.enqueue("chart", customer) for customer in customers]
        assert [app.result(task) for task in tasks] == [[[customer]] * 3 for customer in customers]


def test_an_inline_task_does_not_find_the_figure_of_an_earlier_one():
    import matplotlib.pyplot as plt

    plt.switch_backend("agg")

    def chart(task):
        plt.plot([1])
        return len(plt.gca().lines)

    assert [run(chart).result for _ in range(2)] == [b"1", b"1"]
