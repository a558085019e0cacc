"""Machines create a cluster, join it, renew their certificates, are removed, and leave.

Certificates are valid for less than a minute, so they are all renewed several times.
"""

from __future__ import annotations

import asyncio
import json
import tempfile
import time
from pathlib import Path

from skep.client.adapters.join import fetch_certificate_chain
from skep.discovery.local import procs
from skep.domain.messages.joining import JoinToken, parse_token
from tests.support.load import Load, Report
from tests.support.local_cluster import EXAMPLE, eventually
from tests.support.machines import SOON_S, DirectoryMachine, join, machines, nodes

LIFE_S = 45.0
PER_S = 20.0
# No other process on this machine has this argument.
LAST_S = "98765"


def check_invalid_tokens_are_rejected(manager: DirectoryMachine, machine: DirectoryMachine) -> None:
    """Check tokens with another cluster's root CA or a wrong secret, and a rotated token."""
    flags = ("--name", machine.name, "--advertise-addr", machine.address)
    old = manager.skep("join-token", "worker", "-q").strip()
    token = parse_token(old)
    manager.skep("join-token", "worker", "--rotate", "-q")
    for text, problem in (
        (JoinToken(root=b"x" * 32, secret=token.secret).text, "it belongs to a different cluster"),
        (JoinToken(root=token.root, secret=b"x" * 32).text, "no longer accepts this token"),
        (old, "no longer accepts this token"),
    ):
        result = machine.run("join", *flags, text, manager.address)
        assert result.returncode != 0
        assert problem in result.stderr
    saved = manager.skep("join-token", "manager", "-q").strip()
    with tempfile.TemporaryDirectory() as directory:
        manager.skep("user", "create", "olga", "--role", "admin", "--file", f"{directory}/olga")
    manager.skep("user", "rm", "olga")
    result = machine.run("join", *flags, saved, manager.address)
    assert "no longer accepts this token" in result.stderr
    for port in (7411, 7412):
        result = machine.run("join", *flags, old, f"{manager.address}:{port}")
        assert "managers usually listen on port 7410" in result.stderr
    assert not machine.config("agent").exists()


def expiry(machine: DirectoryMachine) -> int:
    """Return the expiry time of a worker's certificate, in nanoseconds."""
    path = machine.root / "var/lib/skep-agent/identity/identity.json"
    return int(json.loads(path.read_text())["expires_at_ns"])


def check_certificate_renewal(worker: DirectoryMachine) -> None:
    """Check that the certificate is renewed in time without interrupting the session."""
    before, sessions = expiry(worker), worker.log("agent").count(" session=")
    eventually(lambda: expiry(worker) > before, LIFE_S, "a new certificate")
    assert worker.log("agent").count(" session=") == sessions


def rotate_root_ca(manager: DirectoryMachine) -> None:
    """Rotate the root CA, and check that all nodes use the new one."""
    before = manager.skep("ca")
    manager.skep("ca", "--rotate")
    assert manager.skep("ca").splitlines()[0] != before.splitlines()[0]
    assert "in use by all nodes" in manager.skep("ca")


def sleep_past_expiry(everybody: tuple[DirectoryMachine, ...]) -> None:
    """Stop all nodes until their certificates expire, and check that they recover automatically."""
    for machine in everybody:
        machine.stop()
    last_at_ns = max(expiry(machine) for machine in everybody)
    eventually(lambda: time.time_ns() > last_at_ns, LIFE_S + 5, "all certificates have expired")
    for machine in everybody:
        machine.start()
    ready = {machine.name: "ready" for machine in everybody}
    eventually(lambda: nodes(everybody[0]) == ready, SOON_S, "the cluster is back")


def change_roles(manager: DirectoryMachine, worker: DirectoryMachine) -> None:
    """Promote and demote a worker, and check that its agent keeps running."""
    agent = worker.processes["agent"]
    manager.skep("node", "promote", "--detach", worker.name)
    eventually(worker.config("manager").exists, SOON_S, "the agent configures a manager")
    worker.start("manager")

    def is_voter() -> bool:
        rows = json.loads(manager.skep("cluster", "status", "--format", "json"))["managers"]
        return any(row["name"] == worker.name and row["role"] == "voter" for row in rows)

    eventually(is_voter, SOON_S, f"{worker.name} is a voter")
    manager.skep("node", "demote", worker.name)
    assert worker.processes.pop("manager").wait(SOON_S) == 2
    eventually(lambda: not worker.config("manager").exists(), SOON_S, "the manager is removed")
    assert agent.poll() is None


def check_no_request_is_lost(first: DirectoryMachine, second: DirectoryMachine) -> None:
    """Change tokens, the root CA and roles while both machines serve and forward requests."""
    first.skep("stack", "deploy", "--compose-file", str(EXAMPLE), "demo")

    def change() -> None:
        first.skep("join-token", "worker", "--rotate")
        rotate_root_ca(first)
        change_roles(first, second)

    async def under_load() -> Report:
        async with Load([f"{m.address}:8080" for m in (first, second)], per_s=PER_S) as load:
            await asyncio.to_thread(change)
        return load.report

    report = asyncio.run(under_load())
    assert report.total > PER_S
    assert not report.failures, str(report)
    first.skep("stack", "rm", "demo")


def _is_running(argument: str) -> bool:
    return any(arguments[-1:] == (argument,) for _, arguments in procs.command_lines())


def check_node_removal(manager: DirectoryMachine, worker: DirectoryMachine) -> None:
    """Check that a removed node stops its tasks, and is notified immediately and on every
    restart.
    """
    pinned = ("--constraint", f"node.hostname=={worker.name}")
    manager.skep("service", "create", "--name", "last", *pinned, "--", "sleep", LAST_S)
    assert _is_running(LAST_S)
    assert "is ready; run 'skep leave' on it" in manager.run("node", "rm", worker.name).stderr
    manager.skep("node", "rm", "--force", worker.name)
    assert worker.processes.pop("agent").wait(SOON_S) == 2
    assert worker.name not in nodes(manager)
    assert not _is_running(LAST_S)
    worker.start("agent")
    assert worker.processes.pop("agent").wait(SOON_S) == 2
    assert "was removed from this cluster; to rejoin the cluster" in worker.log("agent")


def check_leave_protects_only_volume_copy(
    manager: DirectoryMachine, worker: DirectoryMachine, directory: str
) -> None:
    """Check that a node with the only copy of a volume cannot leave without --force."""
    flags = (
        "--constraint",
        f"node.hostname=={worker.name}",
        "--mount",
        f"source=data,target={directory}",
    )
    manager.skep("service", "create", "--name", "db", *flags, "--", "sleep", "1000")
    Path(directory).rmdir()
    rejected = worker.run("leave")
    assert rejected.returncode == 5
    assert "has the only copy of volumes data (used by db)" in rejected.stderr
    assert nodes(manager)[worker.name] == "ready"
    manager.skep("service", "scale", "db=0")


def test_machines_join_renew_and_leave(tmp_path: Path) -> None:
    with machines(tmp_path, 3) as all_machines:
        first, second, third = all_machines
        expiry_flags = ("--cert-expiry", f"{LIFE_S:g}s")
        first.init(*expiry_flags)
        first.start()
        eventually(lambda: nodes(first) == {first.name: "ready"}, SOON_S, "the first node")
        assert len(fetch_certificate_chain(first.address, 7410)) >= 4
        check_invalid_tokens_are_rejected(first, second)
        join(first, second, "worker")
        assert "this machine is a worker" in second.run("node", "ls").stderr
        check_certificate_renewal(second)
        check_no_request_is_lost(first, second)
        sleep_past_expiry((first, second))
        check_node_removal(first, second)
        join(first, third, "worker")
        check_leave_protects_only_volume_copy(first, third, f"/srv/{tmp_path.name}")
        # A stopped agent does not renew the certificate that `leave` needs.
        eventually(lambda: expiry(third) / 1e9 - time.time() > 0.8 * LIFE_S, SOON_S, "a renewal")
        third.stop()
        assert "left the cluster" in third.skep("leave", "--force")
        assert "is not part of a cluster" in third.skep("leave")
        assert third.name not in nodes(first)
        # The last manager to leave deletes the cluster. Without systemd, the other processes must
        # be stopped manually.
        for program in ("agent", "netproxy"):
            process = first.processes.pop(program)
            process.terminate()
            process.wait(SOON_S)
        assert "use --force to leave anyway" in first.run("leave").stderr
        assert "left the cluster" in first.skep("leave", "--force")


def test_init_restores_cluster_from_backup(tmp_path: Path) -> None:
    with machines(tmp_path, 2) as (old, new):
        old.skep("init", "--name", "a", "--advertise-addr", old.address)
        old.start()
        eventually(lambda: nodes(old) == {"a": "ready"}, SOON_S, "the first node")
        old.skep("node", "update", "--label-add", "disk=ssd", "a")
        old.skep("service", "create", "--detach", "--name", "nap", "--", "sleep", "infinity")
        file = str(tmp_path / "old.skep")
        old.skep("cluster", "export", "--unencrypted", file)
        assert "is already a manager" in old.run("init", "--restore", file).stderr

        init_command = ("init", "--name", "a", "--advertise-addr", new.address, "--restore")
        assert new.run(*init_command, str(tmp_path / "none.skep")).returncode != 0
        assert not new.config("agent").exists()
        new.skep(*init_command, file, "--availability", "drain")
        new.start()
        eventually(lambda: nodes(new) == {"a": "ready"}, SOON_S, "the new node")
        [node] = json.loads(new.skep("node", "inspect", "a"))
        assert (node["availability"], node["labels"]) == ("drain", {"disk": "ssd"})
        new.skep("node", "update", "--availability", "active", "a")
        eventually(lambda: "1/1" in new.skep("service", "ls"), SOON_S, "the service")
        # It can issue join tokens, so it has a CA.
        assert new.skep("join-token", "worker", "-q") != old.skep("join-token", "worker", "-q")
        for machine in (old, new):
            machine.skep("service", "rm", "nap")
