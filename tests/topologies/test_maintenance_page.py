"""Follows docs/guides/maintenance.md on real machines, including a node that does not return."""

from __future__ import annotations

import contextlib
import json
import re
import shlex
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from tests.pages import text
from tests.support.dockerd import busybox_files
from tests.support.local_cluster import ROOT, eventually
from tests.support.netns import Host
from tests.support.traefik import install_traefik
from tests.topologies.lab.machine import SupervisedMachine
from tests.topologies.lab.peers import download, peer_service
from tests.topologies.lab.topology import Topology

WITHIN_S = 180.0
CONTAINER = {
    "image": "busybox:local",
    "command": ["httpd", "-f", "-p", "8000", "-h", "/etc"],
    "stop_signal": "SIGKILL",
    "ports": ["8200:8000"],
    "healthcheck": {"test": ["CMD", "true"], "interval": "1s", "retries": 1},
}


def read_commands() -> list[str]:
    steps = text.read(ROOT / "docs/guides/maintenance.md")
    return [step.text for step in steps if isinstance(step, text.Command)]


def words(command: str) -> list[str]:
    return shlex.split(command)[1:]


def describe(manager: SupervisedMachine) -> dict[str, str]:
    rows = manager.rows("node", "ls")
    return {row["name"]: f"{row['status']} {row['availability']}" for row in rows}


def list_routers(manager: SupervisedMachine) -> set[str]:
    rows = manager.rows("service", "ps", "ingress")
    return {row["node"] for row in rows if row["state"] == "running"}


def is_awaiting_unlock(manager: SupervisedMachine) -> bool:
    return "skep unlock" in manager.run("operation", "ls").stdout


def is_completed(operations: str) -> bool:
    return any(
        "all nodes" in line and "completed" in line.lower() for line in operations.split("\n")
    )


@contextlib.contextmanager
def requests_to(client: Host, url: str) -> Iterator[list[str]]:
    """Send requests for the duration of the block, and collect their HTTP statuses."""
    statuses: list[str] = []
    done = threading.Event()

    def send() -> None:
        command = f"curl --noproxy '*' -s -o /dev/null -m 10 -w '%{{http_code}}' {url} || true"
        while not done.wait(0.05):
            statuses.append(client.configure(command))

    with ThreadPoolExecutor(1) as pool:
        sender = pool.submit(send)
        try:
            yield statuses
        finally:
            done.set()
        sender.result()


def test_reboots_drains_and_node_timeout(topology: Topology) -> None:
    one, every, status, unlucky, activate, drain, undrain, _, _, *timeouts = read_commands()
    m1, w1 = topology.add_server("m1"), topology.add_server("w1")
    m1.skep("init", "--no-mesh", "--node-timeout", "7s")
    w1.join(m1)
    m1.deploy("app", {"services": {"web": peer_service(deploy={"replicas": 2})}})
    m1.skep("ingress", "enable", "--program", install_traefik())
    all_ready = {"m1": "ready active", "w1": "ready active"}

    with ThreadPoolExecutor(1) as pool:
        command = pool.submit(m1.run, *words(one), within_s=WITHIN_S)
        eventually(lambda: w1.finish_reboot(stays_off=True) or command.done(), WITHIN_S, "w1")
        assert describe(m1)["w1"] == "rebooting drain"
        assert {download(topology.client, m1.address) for _ in range(4)} == {"m1"}
        assert "in progress" in m1.run(*words(one)).stderr
        w1.power_on()
        assert command.result().stdout == "w1\n", command.result().stderr
        assert describe(m1) == all_ready
        assert list_routers(m1) == {"m1", "w1"}

        refused = m1.run(*words(every.removesuffix("--yes")))
        assert refused.returncode != 0
        assert "no quorum while m1 reboots" in refused.stderr
        command = pool.submit(m1.run, *words(every), within_s=WITHIN_S)
        eventually(w1.finish_reboot, WITHIN_S, "w1 reboots")
        eventually(m1.finish_reboot, WITHIN_S, "m1 reboots")
        assert command.result().returncode != 0, "the CLI dies with its machine"
        eventually(lambda: is_completed(m1.run(*words(status)).stdout), WITHIN_S, "it completes")
        assert describe(m1) == all_ready

        command = pool.submit(m1.run, *words(unlucky), within_s=WITHIN_S)
        eventually(lambda: w1.finish_reboot(stays_off=True), WITHIN_S, "w1 goes off")
        assert command.result().returncode != 0
        assert "w1 did not return within 30 s" in command.result().stderr
        assert activate in command.result().stderr
    assert describe(m1)["w1"] == "down drain"
    w1.power_on()
    eventually(lambda: describe(m1)["w1"] == "ready drain", WITHIN_S, "w1 returns")
    m1.skep(*words(activate))
    assert "RebootNodes" in m1.skep("audit")

    with requests_to(topology.client, f"http://{w1.address}/") as statuses:
        eventually(lambda: "404" in statuses, WITHIN_S, "the router responds")
        m1.skep(*words(drain))
    assert set(statuses[statuses.index("404") :]) == {"404"}
    assert list_routers(m1) == {"m1", "w1"}
    m1.skep(*words(undrain))

    m1.skep(*words(timeouts[0]))
    w1.power_off()
    eventually(lambda: describe(m1)["w1"] == "unresponsive active", WITHIN_S, "w1 is silent")
    m1.skep(*words(timeouts[1]))
    m1.skep(*words(timeouts[2]))
    eventually(lambda: describe(m1)["w1"] == "down active", WITHIN_S, "w1 is down")


def test_managers_reboot_in_turn_and_wait_to_be_unlocked(topology: Topology) -> None:
    m1, m2, m3 = managers = [topology.add_server(name) for name in ("m1", "m2", "m3")]
    m1.skep("init", "--no-mesh", "--autolock")
    m2.join(m1, role="manager")
    m3.join(m1, role="manager")
    key = m1.skep("cluster", "unlock-key", "--quiet")
    reboot = m1.skep("node", "reboot", "--all", "--yes", "--detach").strip()
    # m1 is the leader.
    for machine, observer in ((m2, m1), (m3, m1), (m1, m2)):
        eventually(machine.finish_reboot, WITHIN_S, f"{machine.name} reboots")
        eventually(partial(is_awaiting_unlock, observer), WITHIN_S, "the reboot waits")
        assert not any(other.finish_reboot() for other in managers)
        (machine.disk / "var/lib/root/key").write_text(key)
        machine.skep("unlock", "--key-file", "/var/lib/root/key")
    m2.skep("operation", "wait", reboot, within_s=WITHIN_S)
    assert set(describe(m2).values()) == {"ready active"}


def test_docker_restarts_without_failed_requests(topology: Topology) -> None:
    restart, setup = (command for command in read_commands() if re.search("docker|setup", command))
    m1 = topology.add_server("m1")
    m1.start_docker()
    (m1.disk / "var/lib/root/busybox.tar").write_bytes(busybox_files())
    m1.shell(f"docker import /var/lib/root/busybox.tar {CONTAINER['image']}")
    m1.shell(f"docker swarm init --advertise-addr {m1.address}")
    m1.skep("init", "--no-mesh")
    assert "live-restore" not in m1.shell("cat /etc/docker/daemon.json")
    m1.shell("docker swarm leave --force")
    m1.deploy("app", {"services": {"web": CONTAINER}})

    def is_live_restore_on() -> bool:
        return m1.shell("docker info --format '{{.LiveRestoreEnabled}}'").strip() == "true"

    def list_tasks() -> list[tuple[str, str]]:
        return [(row["id"], row["state"]) for row in m1.rows("service", "ps", "app_web")]

    before = list_tasks()
    with requests_to(topology.client, f"http://{m1.address}:8200/hostname") as statuses:
        assert "enabled live-restore" in m1.skep(*words(setup))
        eventually(is_live_restore_on, WITHIN_S, "the reload")
        m1.shell(restart)
        m1.start_docker()
        # An outage that is long enough for the agent to report it.
        m1.shell("systemctl stop docker")
        eventually(lambda: "Engine unavailable" in m1.skep("node", "ls"), WITHIN_S, "the outage")
        m1.start_docker()
        eventually(lambda: "unavailable" not in m1.skep("node", "ls"), WITHIN_S, "its end")
        eventually(lambda: "(live-restore)" in m1.skep("node", "inspect", "m1"), WITHIN_S)
    assert set(statuses) == {"200"}
    assert list_tasks() == before
    m1.skep("service", "update", "--force", "app_web")

    swarm = f"docker swarm init --advertise-addr {m1.address}"
    assert "incompatible with swarm mode" in m1.execute(*swarm.split()).stderr
    config = json.loads(m1.shell("cat /etc/docker/daemon.json")) | {"live-restore": False}
    m1.shell(
        f"echo '{json.dumps(config)}' >/etc/docker/daemon.json; kill -HUP $(cat /run/docker.pid)"
    )
    eventually(lambda: not is_live_restore_on(), WITHIN_S, "the reload")
    m1.shell(swarm)
