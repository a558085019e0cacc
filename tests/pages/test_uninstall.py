"""Follows the uninstall page on a manager and two workers, and runs into each obstacle."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest

from tests.pages import text
from tests.pages.player import Scene
from tests.pages.reader import Reader, take_through
from tests.support.local_cluster import ROOT, eventually
from tests.support.testmachines import ADDRESSES, clean, inside, replace_machines

SERVERS = ("m1", "m2", "m3")
SCENE = Scene(names={"server2": "m2", "server3": "m3", "apt-get purge": "apt-get purge -y"})
LOST_S = 180.0
# The brackets keep the script from finding its own process. dpkg removes /opt once it is empty.
LIST_LEFTOVERS = """
    mkdir -p /opt
    find /etc /opt /usr /var/lib -xdev -name '*ske[p]*' -not -path '/var/lib/docker/*'
    { ip -brief link; getent passwd; cat /etc/docker/daemon.json; ps -eo args; } | grep 'ske[p]'
    docker ps --all --format '{{.Names}}'
"""
# The machines have the library, but not the nft command.
LIST_RULES = """
import ctypes
nft = ctypes.CDLL("libnftables.so.1")
nft.nft_ctx_new.restype = ctypes.c_void_p
assert not nft.nft_run_cmd_from_buffer(ctypes.c_void_p(nft.nft_ctx_new(0)), b"list ruleset")
"""


@pytest.fixture
def cluster(machines: None) -> Iterator[None]:
    clean(*SERVERS)
    try:
        inside("m1", "skep", "init")
        token = inside("m1", "skep", "join-token", "worker", "--quiet").strip()
        for name in SERVERS[1:]:
            inside(name, "skep", "join", token, ADDRESSES["m1"])
        yield
    finally:
        replace_machines(*SERVERS)


@pytest.mark.usefixtures("cluster")
@pytest.mark.timeout(1200)
def test_uninstall() -> None:
    steps, reader = text.read(ROOT / "docs/guides/uninstall.md"), Reader(SCENE)
    for name in ("m1", "m2"):
        create_service_with_volume(name)
    inside("m1", "docker", "run", "--detach", "--name=unrelated", "busybox", "sleep", "100000")

    reader.play(take_through(steps, "skep node update"))
    assert "data-m2" in fail("m2", "skep leave")
    inside("m1", "skep", "service", "rm", "on-m2")
    inside("m1", "skep", "volume", "rm", "--force", "data-m2")
    reader.play(take_through(steps, "apt-get purge"), "m2")
    assert list_nodes() == {"m1", "m3"}
    assert list_leftovers("m2") == []

    inside("m1", "systemctl", "stop", "skep-manager")
    assert "unreachable" in fail("m3", "skep leave")
    reader.play(take_through(steps, "apt-get purge"), "m3")
    assert list_leftovers("m3") == []
    inside("m1", "systemctl", "start", "skep-manager")
    eventually(lambda: "Down" in inside("m1", "skep", "node", "ls", check=False), LOST_S)
    reader.play(take_through(steps, "skep node rm"))
    assert list_nodes() == {"m1"}

    assert "--force" in fail("m1", "skep leave")
    reader.play(steps)
    assert list_leftovers("m1") == ["unrelated"]
    assert "registry-mirrors" in inside("m1", "cat", "/etc/docker/daemon.json")
    read = ("docker", "run", "--rm", "--volume=data-m1:/data", "busybox", "cat", "/data/file")
    assert inside("m1", *read).strip() == "saved"


def create_service_with_volume(node: str) -> None:
    options = (f"--name=on-{node}", f"--constraint=node.hostname=={node}", "--stop-grace-period=1s")
    mount = f"--mount=source=data-{node},target=/data"
    command = ("sh", "-c", "echo saved >/data/file; exec sleep 100000")
    inside("m1", "skep", "service", "create", *options, mount, "busybox", *command)


def fail(machine: str, command: str) -> str:
    """Run a command that must fail, and return its output."""
    return inside(machine, "sh", "-c", f"! {command}")


def list_nodes() -> set[str]:
    return {row["name"] for row in json.loads(inside("m1", "skep", "node", "ls", "--format=json"))}


def list_leftovers(machine: str) -> list[str]:
    """Return Skep's files, interfaces, users, processes and rules, and all containers."""
    rules = inside(machine, "python3", "-c", LIST_RULES).splitlines()
    leftovers = inside(machine, "sh", "-c", LIST_LEFTOVERS).splitlines()
    return [*leftovers, *(rule for rule in rules if "skep" in rule)]
