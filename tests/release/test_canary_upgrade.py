"""Two managers are upgraded from 0.4.0 while canaries await their promotion."""

from __future__ import annotations

import json
import subprocess
from typing import Any

import pytest

from tests.support.baseline import Upgrade
from tests.support.local_cluster import eventually
from tests.support.testmachines import ADDRESSES, PROGRAM, booted_machines, inside

SETTLED_S = 300.0
NODES = ("m1", "m2")
PACKAGE = "/root/next.deb"
CANARY = {"x-strategy": "canary", "x-canary": {"share": "50%"}}
REMEDY = "name the same service in 'network_mode', 'pid' and 'ipc'"


def skep(*words: str, check: bool = True) -> str:
    return inside("m1", "skep", *words, check=check)


def write(path: str, data: bytes) -> None:
    command = (PROGRAM, "in", "m1", "tee", path)
    subprocess.run(command, input=data, stdout=subprocess.DEVNULL, check=True)


def describe(version: int, strategy: dict[str, Any] | None = None) -> dict[str, Any]:
    return {
        "image": "busybox",
        "pull_policy": "never",
        "command": "sleep 86400",
        "stop_signal": "SIGKILL",
        "labels": {"version": str(version)},
        "healthcheck": {
            "test": "true",
            "interval": "20s",
            "start_interval": "1s",
            "start_period": "20s",
        },
        "deploy": {"update_config": {"monitor": "1s", **(strategy or {})}},
    }


def deploy(name: str, **services: dict[str, Any]) -> None:
    write("/root/stack.yml", json.dumps({"name": name, "services": services}).encode())
    skep("deploy", "-f", "/root/stack.yml")


def list_containers(template: str, name: str = "") -> list[str]:
    command = ("docker", "ps", f"--filter=name={name}", f"--format={template}")
    return sorted(word for node in NODES for word in inside(node, *command).split())


def wait_for(**versions: str) -> None:
    def read() -> dict[str, str]:
        return {name: "+".join(list_containers('{{.Label "version"}}', name)) for name in versions}

    eventually(lambda: read() == versions, SETTLED_S, f"the containers run {versions}")


def reject_several_owners(upgrade: Upgrade) -> None:
    """The new CLI checks before it starts. With the old CLI, the first manager's package does."""
    plain = describe(1)
    deploy("pod", a=plain, b=plain, c=plain | {"network_mode": "service:a", "pid": "service:b"})
    assert REMEDY in skep("upgrade", PACKAGE, "--all", check=False)
    inside("m1", "dpkg-deb", "--extract", PACKAGE, "/root/next")
    new_cli = 'mount --bind /root/next/opt/skep /opt/skep && skep upgrade "$0" --all'
    output = inside("m1", "unshare", "--mount", "sh", "-c", new_cli, PACKAGE, check=False)
    assert "nothing was upgraded" in output
    assert REMEDY in output
    assert {inside(node, "skep", "version") for node in NODES} == {f"skep {upgrade.old_version}\n"}
    skep("stack", "rm", "pod", "--yes")
    wait_for(pod="")


@pytest.mark.timeout(3600)
def test_canaries_and_rollbacks_survive_an_upgrade(upgrade: Upgrade) -> None:
    with booted_machines(upgrade.old_package, MACHINES=" ".join(NODES)):
        skep("init")
        token = skep("join-token", "manager", "--quiet").strip()
        inside("m2", "skep", "join", token, ADDRESSES["m1"])
        write(PACKAGE, upgrade.new_package.read_bytes())
        reject_several_owners(upgrade)
        for api, web in ((1, 1), (2, 1), (2, 2)):
            deploy("shop", api=describe(api, CANARY), web=describe(web))
        for version in (1, 2):
            deploy("blog", api=describe(version, CANARY))
        wait_for(shop_api="1+2", shop_web="2", blog_api="1+2")
        containers = list_containers("{{.ID}}")

        skep("upgrade", PACKAGE, "--node", "m2")
        skep("cluster", "transfer-leader", "m2")
        refusal = inside("m2", "skep", "rollback", "-p", "shop", check=False)
        assert "require all managers to be upgraded" in refusal
        skep("cluster", "transfer-leader", "m1")
        skep("upgrade", PACKAGE, "--all")
        assert list_containers("{{.ID}}") == containers

        skep("service", "approve", "blog_api")
        # The conversion follows within moments of the last manager's upgrade.
        abort = ("service", "rollback", "shop_api")
        eventually(lambda: "to be upgraded" not in skep(*abort, check=False), SETTLED_S)
        wait_for(shop_api="1", shop_web="2", blog_api="2")
        for name in ("shop", "blog"):
            skep("rollback", "-p", name)
        wait_for(shop_api="1", shop_web="1", blog_api="1")
