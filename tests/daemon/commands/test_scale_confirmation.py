"""``chronosd scale`` with far more workers than cores asks a person, and obeys a script."""

import os

from tests.support.interfaces.terminal import Terminal


def test_a_large_scale_asks_only_on_a_terminal(daemon):
    one = daemon().start()
    cores = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {min(cores)})  # the commands inherit it, so that nine workers are many
    try:
        with Terminal("scale", "9", env=one.environment, cwd=one.directory) as terminal:
            terminal.wait_for(lambda shown: "Run 9 workers on 1 CPU core?" in shown.text, 60)
            terminal.type("n\n")
            assert terminal.wait() == 1
        assert one.ask("status")["target"] == 1
        assert one.run_command("scale", "9").returncode == 0
    finally:
        os.sched_setaffinity(0, cores)
    one.wait_workers(9)
