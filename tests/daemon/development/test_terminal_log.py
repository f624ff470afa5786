"""The log on a terminal, with the project of README's first task; and ``log.successes``."""

import os
import re
import signal
import subprocess
import sys

import pytest

from chronosd import Client
from tests.support.interfaces.terminal import Terminal
from tests.support.lines import complete_lines
from tests.support.waiting import LONG_S, wait_until

SLOW = """
import time

@handler("slow")
def slow():
    print("slow has started")
    time.sleep(120)
"""


def lines(screen):
    """The complete lines, with ``T`` for the time of day, ``D`` for durations and ``ID`` for task ids."""
    text = re.sub(r"(?m)^\d\d:\d\d:\d\d ", "T ", screen.text)
    text = re.sub(r" in [\d.]+m?s\b", " in D", text)
    found = complete_lines(re.sub(r"id=[0-9a-f-]{36}", "id=ID", text))
    return [line for line in found if "supervisor stood still" not in line]  # on a busy machine


def lines_until(screen, last):
    """The further lines, once one of them contains ``last``."""
    screen.wait_for(lambda _: any(last in line for line in lines(screen)))
    found, screen.raw = lines(screen), screen.raw.rpartition("\n")[2]
    return found


def save(file, text):
    """As editors do: in one step."""
    file.with_suffix(".new").write_text(text)
    file.with_suffix(".new").replace(file)


@pytest.mark.slow
@pytest.mark.fresh_interpreters
def test_the_first_task_prints_one_line_for_each_thing_that_happens(tmp_path):
    env = {
        name: value
        for name, value in os.environ.items()
        if name not in ("CHRONOSD_CONFIG", "CHRONOSD_REDIS_URL")
    }
    subprocess.run([sys.executable, "-m", "chronosd", "init", "hello"], cwd=tmp_path, env=env, check=True)
    project = tmp_path / "hello"
    module = project / "tasks.py"
    code = module.read_text()
    with Terminal("run", "--reload", env=env, cwd=project) as screen:
        start = lines_until(screen, "ready in")
        assert len(start) <= 6, start
        assert start[0] == "T watching for edits; press Ctrl-C to stop"
        assert re.fullmatch(r"T console at http://127.0.0.1:\d+; log in with: chronosd console", start[1])
        assert re.fullmatch(r"T ready in D: \d+ workers?, 1 queue", start[-1])

        with Client.from_config(project / "chronos.yaml", timeout=LONG_S) as client:
            client.enqueue("greet", {"name": "world\x1b[2J"})
            assert lines_until(screen, "succeeded") == [
                "T greet: hello, world\\x1b[2J",
                "T greet succeeded in D id=ID",
            ]

            save(module, code + SLOW)
            assert lines_until(screen, "reloaded") == ["T tasks.py changed: reloaded in D"]

            save(module, "import no_such_module\n")
            failed = lines_until(screen, "ModuleNotFoundError")
            assert failed[0] == "T error: tasks.py changed: reload failed; the previous code keeps running"
            assert re.match(r"  chronos.yaml:\d+:\d+: handlers\[0\]: .*no_such_module", failed[1])
            assert failed[2:5] == [
                "    Traceback (most recent call last):",
                f'      File "{module}", line 1, in <module>',
                "        import no_such_module",
            ]

            client.enqueue("slow", {})
            assert lines_until(screen, "started") == ["slow has started"]
        screen.send_signal(signal.SIGINT)
        assert lines_until(screen, "Ctrl-C") == [
            "T stopping",
            "T waiting up to 25s for 1 running task (slow); press Ctrl-C to stop at once",
        ]
        screen.send_signal(signal.SIGINT)
        assert screen.wait() == 1
        assert lines(screen)[-1] == "T tasks of the exited worker: 1 requeued"


def test_a_failed_start_prints_its_cause_once_and_promises_no_restart(daemon):
    keys = {"handlers": ["handlers"], "workers": 2, "log": {"format": "auto"}}
    one = daemon(handlers="import no_such_module", config=keys)
    with Terminal("run", "-c", str(one.config_path), env=one.environment, cwd=one.directory) as screen:
        assert screen.wait(LONG_S) == 78
    # warnings about the server's settings may come first, later or never
    failure, *others = [line for line in lines(screen) if re.match(r"T (error:|warning:.*\bworker\b)", line)]
    assert re.fullmatch(r"T error: worker \d \(.*\) could not load", failure)
    assert others == []
    assert screen.text.count("No module named 'no_such_module'") == 1


def test_under_the_watcher_sighup_reloads_unless_the_terminal_was_closed(daemon):
    one = daemon(workers=1, log={"format": "auto"})
    with Terminal(
        "run", "--reload", "-c", str(one.config_path), env=one.environment, cwd=one.directory
    ) as screen:
        lines_until(screen, "ready in")
        screen.send_signal(signal.SIGHUP)
        lines_until(screen, "reloaded in")
        assert screen.hang_up() == 0


@pytest.mark.parametrize(
    ("settings", "levels"), [({}, []), ({"successes": True, "level": "warning"}, ["info"])]
)
def test_successes_are_logged_only_on_request(daemon, client, settings, levels):
    one = daemon(workers=1, log=settings).start()
    task = client.enqueue("count", {})
    wait_until(lambda: one.ledger.ends())
    assert one.stop() == 0
    logged = [line for line in one.log_records() if line.get("task_id") == task.id]
    assert [(line["event"], line["level"]) for line in logged] == [("task succeeded", one) for one in levels]
