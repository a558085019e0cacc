"""Killed machines are reported exactly once, through real HTTP and SMTP servers."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from tests.support.local_cluster import LocalCluster, eventually
from tests.support.machines import DirectoryMachine, machines
from tests.support.receivers import Receiver, http_receiver, mail_url, smtp_receiver

NOTIFIED_WITHIN_S = 60.0
SOON_S = 120.0


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[Sequence[DirectoryMachine]]:
    """Three machines that each run a manager and an agent."""
    with machines(tmp_path, 3) as nodes:
        first = nodes[0]
        for node in nodes:
            flags = ("--name", node.name, "--advertise-addr", node.address)
            if node is first:
                node.skep("init", *flags)
            else:
                token = first.skep("join-token", "manager", "-q").strip()
                node.skep("join", *flags, token, first.address)
            node.start()
            eventually(lambda: first.run("node", "ls").returncode == 0, SOON_S, "the cluster")
        eventually(lambda: first.skep("cluster", "status").count("Voter") == 2, SOON_S)
        yield nodes


def kill(machine: DirectoryMachine, *programs: str) -> None:
    for program in programs or tuple(machine.processes):
        process = machine.processes.pop(program)
        process.kill()
        process.wait()


def expect(receivers: Sequence[Receiver], title: str) -> str:
    """Wait until each server has a message, which must be the only one, and return its text."""
    started_at = time.monotonic()
    eventually(lambda: all(server.messages for server in receivers), NOTIFIED_WITHIN_S, title)
    assert [server.titles for server in receivers] == [[title]] * len(receivers)
    texts = [str(server.messages.pop(0)["message"]) for server in receivers]
    print(f"after {time.monotonic() - started_at:.0f} s: {title}\n{texts[0]}")
    return texts[0]


def test_killed_leader_machine_with_services(nodes: Sequence[DirectoryMachine]) -> None:
    with http_receiver() as http, smtp_receiver() as smtp, http_receiver() as monitor:
        servers = (http, smtp)
        status = nodes[0].skep("cluster", "status")
        name = next(node.name for node in nodes if f"{node.name} is the leader" in status)
        victim, admin, _ = sorted(nodes, key=lambda node: node.name != name)
        create = ("service", "create", "--engine", "process", "--name")
        admin.skep(*create, "db", "--constraint", f"node.hostname=={name}", "--", "sleep", "900")
        admin.skep(*create, "web", "--replicas", "3", "--", "sleep", "900")
        assert "not a valid telegram URL" in admin.run("notify", "add", "tgram://canary").stderr
        admin.skep("notify", "add", f"http://{http.address}/canary")
        admin.skep("notify", "add", mail_url(smtp))
        admin.skep("notify", "add", "--heartbeat", f"http://{monitor.address}/canary")
        admin.skep("notify", "test")
        expect(servers, "Test notification")

        kill(victim)
        text = expect(servers, f"Node {name} is down")
        assert "Services down: db" in text
        assert "2 of 3 managers" in text
        # By the next heartbeat, a separate message for the service or the manager would be due.
        monitor.requests.clear()
        eventually(lambda: monitor.requests, SOON_S, "the new leader's second heartbeat")
        victim.start()
        expect(servers, f"Node {name} has recovered")

        kill(victim, "manager")
        expect(servers, f"Manager {name} is down")
        victim.start("manager")
        expect(servers, f"Manager {name} has recovered")
        assert sorted(len(row["notifications"]) for row in admin.rows("notify", "ls")) == [0, 4, 4]
        assert "canary" not in admin.skep("audit") + "".join(n.log("manager") for n in nodes)
        admin.skep("service", "rm", "db", "web")


STACK = """
services:
  db:
    command: sleep 900
    volumes: ["data:/data"]
    x-backup:
      schedule: "0 3 1 1 *"
      dump: "echo canary >&2; %s"
      restore: cat
volumes: {data: {}}
"""


def test_failed_backup_is_reported_without_the_output_of_its_dump(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    def back_up(command: str) -> str:
        (tmp_path / "shop.yaml").write_text(STACK % command)
        cluster.skep("stack", "deploy", "-c", str(tmp_path / "shop.yaml"), "shop")
        return cluster.run("backup", "run", "shop", within_s=2 * SOON_S).stderr

    with http_receiver() as http:
        cluster.skep("notify", "add", f"http://{http.address}/")
        assert "canary" in back_up("exit 1")
        subject = f"Backup of shop_data on {cluster.rows('backup', 'status')[0]['node']}"
        assert "canary" not in expect([http], f"{subject} failed")
        back_up("echo rows")
        expect([http], f"{subject} has recovered")
