"""How much memory a build may take, with stand-ins for /proc and /sys."""

import math

import pytest

from highway.speedups.headroom import available_memory

MACHINE = {"proc/meminfo": "MemTotal: 900 kB\nMemAvailable: 8 kB\nHugePages_Total: 0\n"}


def version_2(group, limit, high="max"):
    files = {"max": limit, "high": high, "current": 1000, "stat": "anon 700\nactive_file 100\ninactive_file 200\n"}
    return {f"sys/fs/cgroup/{group}/memory.{name}": text for name, text in files.items()}


def version_1(group, limit):
    statistics = "active_file 0\ninactive_file 0\ntotal_active_file 100\ntotal_inactive_file 200\n"
    files = {"limit_in_bytes": limit, "usage_in_bytes": 1000, "stat": statistics}
    return {f"sys/fs/cgroup/memory/{group}/memory.{name}": text for name, text in files.items()}


@pytest.mark.parametrize(
    ("groups", "files", "expected"),
    [
        pytest.param("0::/a/b", version_2("a/b", "max"), 8192, id="no limit"),
        pytest.param("0::/a/b", version_2("a/b", 10**6), 8192, id="a limit above the machine's memory"),
        pytest.param("0::/a/b", version_2("a/b", 2000), 1300, id="the page cache counts as free"),
        pytest.param("0::/a/b", version_2("a/b", 2000, high=1500), 800, id="a soft limit"),
        pytest.param("0::/a/b", version_2("a/b", 2000) | version_2("a", 900), 200, id="a limit further up"),
        pytest.param("0::/", version_2(".", 2000), 1300, id="a container"),
        pytest.param("5:cpu:/c\n4:memory:/a\n0::/", version_1("a", 2000), 1300, id="version 1"),
        pytest.param("4:memory:/docker/abc", version_1(".", 2000), 1300, id="a container with version 1"),
    ],
)
def test_the_tightest_limit_counts(tmp_path, groups, files, expected):
    for name, text in (MACHINE | {"proc/self/cgroup": groups} | files).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(str(text))
    assert available_memory(tmp_path) == expected


def test_a_system_without_proc_sets_no_limit(tmp_path):
    assert available_memory(tmp_path) == math.inf
