"""``workers: auto`` and CPU quotas, on files laid out as /proc and /sys/fs/cgroup are."""

import math
import os
from functools import partial

import pytest

from chronosd.config.cgroups import memory_limit
from chronosd.config.cpus import cpu_quota, usable_cpus
from tests.support.rigs.config_text import MINIMAL, read


def v1(directory, quota):
    return {f"v1/{directory}/cpu.cfs_quota_us": quota, f"v1/{directory}/cpu.cfs_period_us": 100000}


def v2(directory, quota):
    return {f"v2/{directory}/cpu.max": f"{quota} 100000"}


def lay_out(proc, cgroup, files, root="/"):
    (proc / "cgroup").write_text(f"{cgroup}\n")
    (proc / "mountinfo").write_text(
        "22 1 8:1 / / rw shared:1 - ext4 /dev/sda1 rw\n"
        f"37 22 0:33 {root} {proc}/sys\\040fs/v1 rw shared:9 - cgroup cgroup rw,cpu,cpuacct\n"
        f"46 22 0:42 {root} {proc}/sys\\040fs/v2 rw - cgroup2 cgroup2 rw\n"
    )
    for name, text in files.items():
        path = proc / "sys fs" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"{text}\n")
    return proc


@pytest.mark.parametrize(
    ("cgroup", "root", "files", "quota"),
    [
        ("0::/", "/", v2(".", 250000), 2.5),
        ("0::/a/b:c", "/", v2("a", 300000) | v2("a/b:c", 200000), 2),
        ("0::/a/b/c", "/", v2("a", 100000) | v2("a/b", "max") | v2("a/b/c", 400000), 1),
        ("0::/a", "/", v2("a", "max") | v2("other", 100000), math.inf),
        ("0::/../outside", "/", v2(".", 100000), math.inf),
        ("4:cpu,cpuacct:/a/b\n3:cpuset:/c\n0::/", "/", v1("a", 300000) | v1("a/b", -1) | v1("c", 1000), 3),
        ("4:cpu:/docker/1f", "/docker/1f", v1(".", 50000), 0.5),
        ("4:cpu:/a", "/", v1("a", -1), math.inf),
        ("0::/a", "/", v2("a", "") | v2(".", 200000), 2),
        ("nonsense", "/", {}, math.inf),
    ],
)
def test_the_smallest_quota_of_the_cgroup_and_its_ancestors_applies(tmp_path, cgroup, root, files, quota):
    assert cpu_quota(lay_out(tmp_path, cgroup, files, root)) == quota


def test_without_cgroups_the_affinity_mask_decides(tmp_path):
    assert usable_cpus(tmp_path) == len(os.sched_getaffinity(0))


@pytest.mark.parametrize(("quota", "workers"), [(10000, 1), (250000, 3), (9900000, 64), ("max", 64)])
def test_auto_is_the_quota_rounded_up_within_the_cpus_of_the_host(tmp_path, monkeypatch, quota, workers):
    proc = lay_out(tmp_path, "0::/", v2(".", quota))
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(64)))
    monkeypatch.setattr("chronosd.config.fields.usable_cpus", partial(usable_cpus, proc))
    assert read(f"{MINIMAL}workers: auto").workers == workers


@pytest.mark.parametrize(
    ("cgroup", "files", "limit"),
    [
        ("0::/a/b", {"v2/a/memory.max": 300, "v2/a/b/memory.max": "max", "v2/a/b/memory.high": 400}, 300),
        ("4:memory:/a", {"v1/a/memory.limit_in_bytes": 200}, 200),
        ("0::/a", {"v2/a/memory.max": "max", "v2/other/memory.max": 100}, 0),
    ],
)
def test_the_memory_limit_is_the_smallest_of_the_cgroup_and_its_ancestors(tmp_path, cgroup, files, limit):
    assert memory_limit(lay_out(tmp_path, cgroup, files)) == limit
