"""What reloads and replacements cost with unchanged libraries, beside another installation of chronosd.

    python -m tests.bench.deploy OTHER/bin/python [--seconds 200]

For each application, with and without ``preload``, both daemons run at once and are measured in turns. Prints
the median and the range of each figure. Memory is the anonymous PSS of all processes.
"""

import argparse
import json
import os
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from contextlib import ExitStack, suppress
from itertools import product
from pathlib import Path

import psutil

from chronosd.cli.bench.harness import cpu_s
from chronosd.config.paths import CONTROL_SOCKET
from chronosd.supervisor.backoff import SETTLED_S
from tests.bench.peer_setup import LIMIT_S, end, heavy_libraries, server

CODE = Path(__file__).with_name("workload_code")
WORKERS = 2
MODULES = 300
SHARES = {"small": 0.2, "modules": 0.25, "large": 0.55}
"""Of the time. `large` is `heavy` of tests.bench.peers; `modules` has much source of its own to keep."""


class Daemon(ExitStack):
    def start(self, python, port, application, preload):
        self.folder = folder = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="deploy-")))
        names = [f"module{n}" for n in range(MODULES if application == "modules" else 0)]
        for name in names:
            functions = (f"def function{n}(value):\n    return [value, {n}]\n" for n in range(50))
            (folder / f"{name}.py").write_text("".join(functions))
        (folder / "app.py").write_text(f"import {', '.join(['work', *names])}\ndef job(task): pass\n")
        subprocess.run([python, "-m", "compileall", "-q", folder], check=True)
        (folder / "records").write_bytes(bytes(64))
        config = {
            "namespace": f"bench-{os.urandom(4).hex()}",
            "redis": f"redis://127.0.0.1:{port}/0",
            "handlers": {"job": "app:job"},
            "queues": {"default": 1},
            "workers": WORKERS,
            "preload": preload,
        }
        (folder / "chronos.yaml").write_text(json.dumps(config))
        is_large = application == "large"
        env = {key: value for key, value in os.environ.items() if not key.startswith(("CHRONOSD_", "PYTHON"))}
        env |= {
            "RUNTIME_DIRECTORY": str(folder / "run"),
            "PYTHONPATH": f"{CODE}:{heavy_libraries()}" if is_large else str(CODE),
            "PEERS_SHAPE": json.dumps({"tasks": 1, "is_heavy": is_large}),
            "PEERS_PORT": str(port),
        }
        log = self.enter_context((folder / "log").open("wb"))
        words = [python, "-m", "chronosd", "run"]
        self.process = subprocess.Popen(words, env=env, cwd=folder, stderr=log, start_new_session=True)
        self.callback(end, self.process)
        self.children = WORKERS + preload

    def ask(self, command):
        with socket.socket(socket.AF_UNIX) as line, line.makefile("rb") as replies:
            line.connect(str(self.folder / "run" / CONTROL_SOCKET))
            line.sendall(json.dumps({"command": command, "wait": True}).encode() + b"\n")
            answer = json.load(replies)
        assert answer["ok"], answer
        return answer

    def wait(self, condition, pause_s=0.02):
        deadline = time.monotonic() + LIMIT_S
        while time.monotonic() < deadline and self.process.poll() is None:
            with suppress(OSError):
                if condition():
                    return
            time.sleep(pause_s)
        raise RuntimeError(self.log()[-1500:])

    def log(self):
        return (self.folder / "log").read_text()

    def pids(self):
        return [self.process.pid, *(child.pid for child in psutil.Process(self.process.pid).children())]

    def cpu_ms(self):
        """Of all processes, also those that have exited, once no process is coming or leaving."""
        self.wait(lambda: len(self.pids()) == 1 + self.children)
        time.sleep(0.1)  # new workers connect
        times = psutil.Process(self.process.pid).cpu_times()
        return 1000 * (cpu_s(self.pids()) + times.children_user + times.children_system)

    def measure(self):
        time.sleep(max(0, self.ready_at + SETTLED_S - time.monotonic()))  # or a backoff would be measured
        pid, ready = self.ask("status")["workers"][0]["pid"], self.log().count('"worker ready"')
        killed_at = time.monotonic()
        os.kill(pid, signal.SIGKILL)
        self.wait(lambda: self.log().count('"worker ready"') > ready, pause_s=0.001)
        kill_ms = 1000 * (time.monotonic() - killed_at)
        before_ms = self.cpu_ms()
        self.ask("reload")
        self.ready_at = time.monotonic()
        reload_ms = self.cpu_ms() - before_ms
        rollups = (Path(f"/proc/{pid}/smaps_rollup").read_text() for pid in self.pids())
        mib = sum(int(text.partition("Pss_Anon:")[2].split()[0]) for text in rollups) / 1024
        return {"memory, MiB": mib, "reload, CPU ms": reload_ms, "kill to ready, ms": kill_ms}


def compare(pythons, port, application, preload, until):
    """{figure: a list of values for each interpreter}, of at least one round."""
    figures = defaultdict(lambda: [[] for _ in pythons])
    with ExitStack() as stack:
        daemons = [(index, stack.enter_context(Daemon())) for index in range(len(pythons))]
        for index, daemon in daemons:
            daemon.start(pythons[index], port, application, preload)
        for _, daemon in daemons:
            daemon.wait(lambda daemon=daemon: daemon.ask("status")["state"] == "running")
            daemon.ready_at = time.monotonic()
        round_s = 0
        while not figures or time.monotonic() + round_s < until:
            began_at = time.monotonic()
            for index, daemon in daemons:
                for figure, value in daemon.measure().items():
                    figures[figure][index].append(value)
            daemons.reverse()
            round_s = time.monotonic() - began_at
    return figures


def main():
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("other", type=os.path.abspath, help="a Python of the same minor version")
    parser.add_argument("--seconds", type=float, default=200, help="the duration of the whole run")
    options = parser.parse_args()
    heavy_libraries()
    until = time.monotonic()
    print(f"{'':36}{'this':>26}{'other':>26}  ratio rounds")
    with tempfile.TemporaryDirectory(prefix="deploy-") as folder, server(Path(folder), aof=False) as port:
        for application, preload in product(SHARES, (False, True)):
            until += options.seconds * SHARES[application] / 2
            figures = compare([sys.executable, options.other], port, application, preload, until)
            for figure, (ours, theirs) in figures.items():
                cells = [f"{statistics.median(v):.1f} ({min(v):.0f} to {max(v):.0f})" for v in (ours, theirs)]
                ratio = statistics.median(ours) / statistics.median(theirs)
                name = f"{application}{', preload' * preload}: {figure}"
                print(f"{name:36}{cells[0]:>26}{cells[1]:>26}{ratio:7.2f}{len(ours):7}", flush=True)


if __name__ == "__main__":
    main()
