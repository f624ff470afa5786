"""The costs of `delay`. Each producer has a fresh server, and no worker runs.

The embedded server has its usual settings: a unix socket and an append-only file. The server of `--redis` has
its defaults, listens on TCP, and writes no files. code/producer.py has the arguments of the tasks.
"""

import subprocess
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import product
from pathlib import Path
from statistics import median

from chronosd.broker.embedded.server import EmbeddedServer
from chronosd.cli.bench.harness import cpu_s
from tests.bench.celery_trial import Installation, Trial, tcp_server
from tests.bench.peer_setup import OURS

BACKLOGS = {
    "integer": 2_500,
    "long-names": 2_500,
    "keywords": 2_500,
    "rows": 600,
    "prose": 600,
    "base64": 600,
}
"""The number of pending tasks for each kind of arguments."""
CALLS = 50
"""The calls of the warm-up, and of the count of bytecodes."""
ROUNDS, CALLS_PER_ROUND = 100, 10
COMPACT_HASHES = ("hash-max-ziplist-value", 1024)

Rows = Iterator[tuple[str, dict[str, float]]]
Serve = Callable[[Path], AbstractContextManager[str]]


@dataclass(frozen=True)
class Sender:
    side: str
    keys: dict[str, bool]
    installation: Installation


def senders_of(installation: Installation) -> dict[str, Sender]:
    return {
        "celery": Sender("celery", {}, installation),
        "plain": Sender(OURS, {}, installation),
        "compressed": Sender(OURS, {"compress_messages": True}, installation),
    }


@contextmanager
def embedded_server(folder: Path) -> Iterator[str]:
    server = EmbeddedServer(folder / "state").start()
    try:
        yield server.url
    finally:
        server.kill()


def servers(binary: Path | None) -> dict[str, Serve]:
    further = {binary.name: partial(tcp_server, binary=binary)} if binary else {}
    return further | {"embedded": embedded_server}


@contextmanager
def producer(
    sender: Sender, serve: Serve, arguments: str, *, has_backend: bool = False
) -> Iterator[tuple[Trial, Callable[[str, int], float]]]:
    """Starts code/producer.py and warms it up. Yields its trial, and a function that gives it an order."""
    settings = {} if has_backend else {"result_backend": None}
    with Trial(sender.side, settings, sender.keys, installation=sender.installation, serve=serve) as trial:
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
        process = trial.start(f"producer {arguments}", "producer", **pipes)

        def send(meter: str, calls: int) -> float:
            process.stdin.write(f"{meter} {calls}\n".encode())
            return float(process.stdout.readline() or trial.fail("the producer exited"))

        send("cpu", CALLS)
        yield trial, send


def used_bytes(trial: Trial) -> int:
    """The server's memory without its buffers, which grow and shrink whatever the backlog."""
    info, clients = trial.redis.pipeline().info("memory").client_list().execute()
    return info["used_memory"] - info["mem_aof_buffer"] - sum(int(client["tot-mem"]) for client in clients)


def pending_bytes(senders: dict[str, Sender], binary: Path | None, *, is_quick: bool) -> Rows:
    """The growth of the server's memory with a backlog, divided by the number of its tasks."""
    setups = [(server, serve, ()) for server, serve in servers(binary).items()]
    if binary:
        setups.append((f"{binary.name} with compact hashes", servers(binary)[binary.name], COMPACT_HASHES))
    backlogs = {"rows": CALLS} if is_quick else BACKLOGS
    for (server, serve, setting), (arguments, tasks) in product(setups, backlogs.items()):
        row = {}
        for name, sender in senders.items():
            with producer(sender, serve, arguments) as (trial, send):
                if setting:
                    trial.redis.config_set(*setting)
                used_bytes(trial)  # the first use of a command allocates its statistics
                before = used_bytes(trial)
                send("cpu", tasks)
                row[name] = (used_bytes(trial) - before) / tasks
        yield f"bytes per task, {server}, {arguments}", row


def bytecodes(senders: dict[str, Sender], *, is_quick: bool) -> Rows:
    for arguments in ["integer"] if is_quick else BACKLOGS:
        row = {}
        for name, sender in senders.items():
            with producer(sender, tcp_server, arguments) as (_, send):
                row[name] = send("bytecodes", CALLS)
        yield f"bytecodes, {arguments}", row


def paired_median(values: list[float], reference: list[float]) -> float:
    """The reference's median, times the median of the ratios within each round."""
    return median(reference) * median(value / base for value, base in zip(values, reference, strict=True))


def cpu_times(senders: dict[str, Sender], binary: Path | None, *, is_quick: bool) -> Rows:
    """The producers take turns in many short rounds, because the machine's speed varies."""
    cases = [("integer", True)]
    if not is_quick:
        cases += [(arguments, False) for arguments in ("integer", "keywords", "prose", "base64")]
    for (server, serve), (arguments, has_backend) in product(servers(binary).items(), cases):
        rounds = defaultdict(lambda: defaultdict(list))
        with ExitStack() as stack:
            running = [
                (name, *stack.enter_context(producer(sender, serve, arguments, has_backend=has_backend)))
                for name, sender in senders.items()
            ]
            for name, trial, send in running * (1 if is_quick else ROUNDS):
                server_pids = [trial.redis.info("server")["process_id"]]
                before_s = cpu_s(server_pids)
                rounds["producer"][name].append(send("cpu", CALLS_PER_ROUND) * 1e6)
                rounds["server"][name].append((cpu_s(server_pids) - before_s) / CALLS_PER_ROUND * 1e6)
        backend = " with a result backend" if has_backend else ""
        for process, samples in rounds.items():
            row = {name: paired_median(values, samples["celery"]) for name, values in samples.items()}
            yield f"CPU microseconds of the {process}, {server}, {arguments}{backend}", row
