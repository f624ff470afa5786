"""Reading the free memory from the files of cgroups, and the use of real processes."""

import os
import subprocess
import sys

import pytest

from chronosd.worker.auto.memory_gauge import MemoryGauge
from chronosd.worker.auto.memory_needs import MIB
from tests.support.waiting import wait_until

HOST = 8000
V1_UNLIMITED = 9223372036854771712


def lines(**sizes):
    return "".join(f"{name} {size * MIB}\n" for name, size in sizes.items())


def v1(folder, limit, usage, stat=""):
    limit = V1_UNLIMITED if limit is None else limit * MIB
    files = {"memory.limit_in_bytes": limit, "memory.usage_in_bytes": usage * MIB, "memory.stat": stat}
    return {f"memory/{folder}/{name}": text for name, text in files.items()}


def v2(folder, limit, usage, stat="", high=None):
    files = {"memory.max": limit, "memory.high": high, "memory.current": usage}
    files = {name: "max" if size is None else size * MIB for name, size in files.items()}
    return {f"./{folder}/{name}": text for name, text in (files | {"memory.stat": stat}).items()}


def gauge_of(tmp_path, cgroup, files):
    mount = tmp_path / "cgroup"
    system = {
        "proc/meminfo": f"MemTotal: 99999999 kB\nMemFree: 1 kB\nMemAvailable:   {HOST * 1024} kB\n",
        "proc/vmstat": "pgfault 5\noom_kill 7\n",
        "proc/self/statm": "9 5 1 0 0 0 0",
        "proc/self/cgroup": cgroup,
        "proc/self/mountinfo": (
            f"1 0 0:1 / {mount} rw - cgroup2 cgroup2 rw\n"
            f"2 0 0:2 / {mount}/memory rw - cgroup cgroup rw,memory"
        ),
    }
    for name, text in (system | {f"cgroup/{name}": text for name, text in files.items()}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    return MemoryGauge(str(tmp_path / "proc"), str(mount))


CASES = {
    "no limit": ("0::/a", v2("a", None, 100), HOST),
    "no limit, v1": ("4:memory:/a", v1("a", None, 100), HOST),
    "a limit above the host's memory": ("0::/a", v2("a", 2 * HOST, 100), HOST),
    "a container": ("0::/", v2("", 512, 100), 412),
    "MemoryHigh": ("0::/a", v2("a", 512, 100, high=300), 200),
    "a fuller parent": ("0::/a/b", v2("a", 1000, 900) | v2("a/b", 512, 100), 100),
    "beyond MemoryHigh": ("0::/a", v2("a", None, 400, high=300), 0),
    "the page cache is free, but tmpfs is not": (
        "0::/",
        v2("", 512, 500, lines(file=400, shmem=100, inactive_file=200, active_file=100)),
        312,
    ),
    "the same in v1": (
        "5:cpu:/x\n4:memory:/a",
        v1("a", 512, 500, lines(cache=400, active_file=1, total_inactive_file=200, total_active_file=100)),
        312,
    ),
    "so are cached file names in v1": (
        "4:memory:/",
        v1("", 512, 300) | {"memory/memory.kmem.usage_in_bytes": 208 * MIB},
        412,
    ),
    "an invisible parent in v1": ("4:memory:/", v1("", None, 100, lines(hierarchical_memory_limit=512)), 412),
    "only a limit": ("", {"memory/memory.limit_in_bytes": 512 * MIB}, 512 - 70),
}


@pytest.mark.parametrize("case", CASES)
def test_free_memory_is_the_smallest_margin(tmp_path, case):
    cgroup, files, expected = CASES[case]
    assert gauge_of(tmp_path, cgroup, files).free(daemon_bytes=70 * MIB) == expected * MIB


def test_a_changed_limit_and_the_kernels_kills_are_seen(tmp_path):
    gauge = gauge_of(tmp_path, "0::/", v2("", None, 100))
    assert (gauge.free(0), gauge.oom_kills()) == (HOST * MIB, 7)
    (tmp_path / "cgroup/memory.max").write_text(str(300 * MIB))
    wait_until(lambda: gauge.free(0) == 200 * MIB)


def test_without_proc_the_host_and_the_process_are_measured(tmp_path):
    gauge = MemoryGauge(str(tmp_path))
    assert gauge.free(0) > MIB
    assert gauge.use().now > MIB


def printed_by(source, **variables):
    prelude = (
        "import os, subprocess, sys, threading\nfrom chronosd.worker.auto.memory_gauge import MemoryGauge\n"
    )
    environment = {name: value for name, value in os.environ.items() if not name.startswith("MALLOC_")}
    command = [sys.executable, "-c", prelude + source]
    output = subprocess.check_output(command, env=environment | variables, timeout=300)
    return [int(word) / MIB for word in output.split()]


@pytest.mark.integration
def test_descendants_count_but_not_the_pages_that_a_fork_shares():
    holder = "import sys; data = b'x' * (40 << 20); print(flush=True); sys.stdin.read()"
    grandchild, fork = printed_by(f"""
application, gauge = b"x" * (100 << 20), MemoryGauge()
before = gauge.use().now
words = ["sh", "-c", '"$@"; true', "sh", sys.executable, "-S", "-c", {holder!r}]
with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
    child.stdout.readline()
    print(gauge.use().now - before)
(ready, say_ready), (go, say_go) = os.pipe(), os.pipe()
if not os.fork():
    data = b"x" * (20 << 20)
    os.write(say_ready, b".")
    os._exit(len(os.read(go, 1)))
os.read(ready, 1)
print(gauge.use().now - before)
os.write(say_go, b".")
os.wait()
""")
    assert 40 <= grandchild < 55
    assert 19 <= fork < 30


@pytest.mark.integration
def test_a_record_between_two_measurements_is_seen_once():
    first, second = printed_by("""
gauge = MemoryGauge()
size = 1024 * __import__("resource").getrusage(0).ru_maxrss + (60 << 20)  # a record outlives exec
len(b"x" * size)
for use in (gauge.use(), gauge.use()):
    print(use.peak - use.now)
""")
    assert first > 55
    assert second < 5


@pytest.mark.integration
def test_memory_that_threads_have_freed_returns_unless_the_operator_has_chosen_the_arenas():
    source = """
from chronosd.worker.auto import allocator
allocator.use_one_arena()
gauge, together = MemoryGauge(), threading.Barrier(6)
before = gauge.use().now
len(b"x" * (25 << 20))  # from now on, glibc takes such blocks from its arenas
def hold():
    data = b"x" * (20 << 20)
    together.wait()
threads = [threading.Thread(target=hold) for _ in range(6)]
for call in ("start", "join"):
    for thread in threads:
        getattr(thread, call)()
allocator.trim()
print(gauge.use().now - before)
"""
    assert printed_by(source)[0] < 10
    assert printed_by(source, MALLOC_ARENA_MAX="8")[0] > 80


SIBLINGS = """
def measure():
    gauge = MemoryGauge(mount=os.environ["MOUNT"])
    os.write(1, b"%d " % (gauge.use().now - gauge.counted_by_siblings()))

def preload(size, workers):
    application = b"x" * (size << 20)
    for _ in range(workers):
        if not os.fork():
            barrier.wait()
            measure()
            barrier.wait()
            os._exit(0)
    for _ in range(workers):
        os.wait()

pools = {pools}
barrier = __import__("multiprocessing").Barrier(sum(workers for _, workers in pools))
for pool in pools:
    if not os.fork():
        preload(*pool)
        os._exit(0)
for pool in pools:
    os.wait()
"""


@pytest.mark.integration
@pytest.mark.parametrize("pools", [[(100, 1)], [(100, 4)], [(100, 2), (0, 3)], [(60, 2), (40, 2)]], ids=str)
def test_without_a_usage_the_workers_together_count_each_preloaded_application_once(tmp_path, pools):
    (tmp_path / "memory.max").write_text(str(512 * MIB))
    sizes = printed_by(SIBLINGS.format(pools=pools), MOUNT=str(tmp_path))
    assert 100 <= sum(sizes) < 100 + 15 * len(sizes)


@pytest.mark.integration
def test_the_forks_of_a_task_do_not_pass_for_workers(tmp_path):
    (tmp_path / "memory.max").write_text(str(512 * MIB))
    source = """
application, (go, say_go) = b"x" * (50 << 20), os.pipe()
for _ in range(3):
    if not os.fork():
        os._exit(len(os.read(go, 1)))
print(MemoryGauge(mount=os.environ["MOUNT"]).counted_by_siblings())
os.write(say_go, b"...")
for _ in range(3):
    os.wait()
"""
    assert printed_by(source, MOUNT=str(tmp_path)) == [0]
