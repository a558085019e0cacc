"""Tests for reading task usage from cgroup and proc files."""

from __future__ import annotations

import pytest

from skep.domain.messages.execution import TaskUsage
from skep.worker.engine.docker.core.stats import (
    V2_FILES,
    CgroupMounts,
    find_oom_kill_file,
    find_usage_files,
    parse_oom_kills,
    parse_usage,
    read_mounts,
)

ID = "0123456789abcdef" * 4
MACHINE_BYTES = 8_000_000_000

MOUNTINFO = """\
23 1 8:1 / / rw,relatime - ext4 /dev/sda1 rw
32 31 0:29 / /sys/fs/cgroup/cpu,cpuacct rw,relatime - cgroup cgroup rw,cpu,cpuacct
35 31 0:32 /outer /sys/fs/cgroup/memory rw,relatime - cgroup cgroup rw,memory
37 31 0:34 / /sys/fs/cgroup/systemd rw,relatime - cgroup cgroup rw,name=systemd
38 31 0:35 / /sys/fs/cgroup/unified rw,relatime shared:9 - cgroup2 cgroup2 rw
"""
V1 = CgroupMounts(
    {
        "rw": ("/", "/sys/fs/cgroup/cpu,cpuacct"),
        "cpu": ("/", "/sys/fs/cgroup/cpu,cpuacct"),
        "cpuacct": ("/", "/sys/fs/cgroup/cpu,cpuacct"),
        "memory": ("/outer", "/sys/fs/cgroup/memory"),
        "name=systemd": ("/", "/sys/fs/cgroup/systemd"),
    },
    ("/", "/sys/fs/cgroup/unified"),
)
V2 = CgroupMounts({}, ("/", "/sys/fs/cgroup"))


def test_cgroup_mounts_are_parsed() -> None:
    assert read_mounts(MOUNTINFO) == V1
    overmount = "99 31 0:32 /inner /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory\n"
    elsewhere = "98 31 0:32 / /mnt/memory rw - cgroup cgroup rw,memory\n"
    mounts = read_mounts(MOUNTINFO + overmount + elsewhere)
    assert mounts.v1["memory"] == ("/inner", "/sys/fs/cgroup/memory")
    assert read_mounts("") == CgroupMounts({}, None)
    assert read_mounts("what - ever\n\n - \n") == CgroupMounts({}, None)


def test_oom_kill_counter_is_located_and_parsed() -> None:
    cgroup_v1 = f"4:memory:/outer/docker/{ID}\n0::/docker/{ID}\n"
    assert (
        find_oom_kill_file(cgroup_v1, V1, "t1")
        == f"/sys/fs/cgroup/memory/docker/{ID}/memory.oom_control"
    )
    scope = f"0::/machine.slice/libpod-{ID}.scope/container\n"
    assert find_oom_kill_file(scope, V2, "t1").endswith(
        f"libpod-{ID}.scope/container/memory.events"
    )
    assert (
        find_oom_kill_file("0::/skep/w1/t1\n", V2, "t1")
        == "/sys/fs/cgroup/skep/w1/t1/memory.events"
    )
    # This cgroup also counts processes that do not belong to the task.
    assert find_oom_kill_file("0::/system.slice/skep-agent.service\n", V2, "t1") == ""
    assert parse_oom_kills("oom_kill_disable 0\nunder_oom 0\noom_kill 3\n") == 3
    assert parse_oom_kills("low 0\nhigh 0\nmax 9\noom 2\noom_kill 1\noom_group_kill 0\n") == 1


def test_cgroup_v1_files() -> None:
    cgroup = (
        f"9:name=systemd:/docker/{ID}\n"
        f"4:memory:/outer/docker/{ID}\n"
        f"2:cpu,cpuacct:/docker/{ID}\n"
        "0::/\n"
    )
    assert find_usage_files(cgroup, V1) == {
        "cpuacct.usage": f"/sys/fs/cgroup/cpu,cpuacct/docker/{ID}/cpuacct.usage",
        "cpu.stat": f"/sys/fs/cgroup/cpu,cpuacct/docker/{ID}/cpu.stat",
        "memory.usage_in_bytes": f"/sys/fs/cgroup/memory/docker/{ID}/memory.usage_in_bytes",
        "memory.stat": f"/sys/fs/cgroup/memory/docker/{ID}/memory.stat",
        "memory.limit_in_bytes": f"/sys/fs/cgroup/memory/docker/{ID}/memory.limit_in_bytes",
    }


@pytest.mark.parametrize(
    ("path", "directory"),
    [
        (f"/docker/{ID}", f"/sys/fs/cgroup/docker/{ID}"),
        (
            f"/system.slice/docker-{ID}.scope",
            f"/sys/fs/cgroup/system.slice/docker-{ID}.scope",
        ),
        (f"/docker/{ID}/init", f"/sys/fs/cgroup/docker/{ID}/init"),
        (
            f"/machine.slice/libpod-{ID}.scope",
            f"/sys/fs/cgroup/machine.slice/libpod-{ID}.scope",
        ),
    ],
)
def test_cgroup_v2_files(path: str, directory: str) -> None:
    assert find_usage_files(f"0::{path}\n", V2) == {
        name: f"{directory}/{name}" for _, name in V2_FILES
    }


@pytest.mark.parametrize(
    "cgroup", ["", "0::/\n", "0::/user.slice/session-1.scope\n", f"0::/x{ID}y\n", "nonsense"]
)
def test_process_outside_containers_has_no_cgroup_files(cgroup: str) -> None:
    assert find_usage_files(cgroup, V2) == {}
    assert find_usage_files(cgroup, V1) == {}


DEVICES = """\
Inter-|   Receive                            |  Transmit
 face |bytes    packets errs drop fifo frame compressed multicast|bytes    packets
    lo:  999       9    0    0    0     0          0         0      999       9
  eth0: 1000       9    0    0    0     0          0         0     2000       9
  eth1:   10       9    0    0    0     0          0         0       20       9
"""


def test_cgroup_v1_usage() -> None:
    texts = {
        "cpuacct.usage": "1234567890\n",
        "memory.usage_in_bytes": "5000000\n",
        "memory.stat": "cache 1\ninactive_file 7\ntotal_inactive_file 1000000\n",
        "memory.limit_in_bytes": "9223372036854771712\n",
        "pids.current": "3\n",
        "blkio.throttle.io_service_bytes_recursive": (
            "8:0 Read 100\n8:0 Write 20\n8:16 Read 1\n8:16 Write 2\n8:0 Total 120\nTotal 123\n"
        ),
    }
    assert parse_usage(texts, MACHINE_BYTES, DEVICES) == TaskUsage(
        cpu_ns=1234567890,
        memory_bytes=5_000_000,
        working_set_bytes=4_000_000,
        memory_limit_bytes=MACHINE_BYTES,
        pids=3,
        read_bytes=101,
        written_bytes=22,
        received_bytes=1010,
        sent_bytes=2020,
    )


def test_cgroup_v2_usage() -> None:
    texts = {
        "cpu.stat": "usage_usec 1500\nuser_usec 1000\nsystem_usec 500\n",
        "memory.current": "5000000\n",
        "memory.stat": "anon 1\ninactive_file 1000000\n",
        "memory.max": "6000000\n",
        "pids.current": "3\n",
        "io.stat": "8:0 rbytes=100 wbytes=20 rios=1 wios=1\n8:16 rbytes=1 wbytes=2\n",
    }
    assert parse_usage(texts, MACHINE_BYTES, None) == TaskUsage(
        cpu_ns=1_500_000,
        memory_bytes=5_000_000,
        working_set_bytes=4_000_000,
        memory_limit_bytes=6_000_000,
        pids=3,
        read_bytes=101,
        written_bytes=22,
    )


def test_memory_limit_defaults_to_machine_memory_and_missing_files_are_none() -> None:
    assert parse_usage({}, MACHINE_BYTES, None) == TaskUsage()
    texts = {"memory.current": "7\n", "memory.max": "max\n", "cpu.stat": "?", "io.stat": "8:0 x"}
    assert parse_usage(texts, MACHINE_BYTES, "") == TaskUsage(
        memory_bytes=7,
        working_set_bytes=7,
        memory_limit_bytes=MACHINE_BYTES,
        read_bytes=0,
        written_bytes=0,
        received_bytes=0,
        sent_bytes=0,
    )
