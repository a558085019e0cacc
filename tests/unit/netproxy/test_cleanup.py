"""Tests for `netproxy --clean`, run as real processes on a lab node."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from skep.api import codec
from skep.domain.base import ClusterId, NodeId, ServiceId, TaskId, encode
from skep.domain.identity import Role
from skep.domain.messages.attach import AttachRequest, AttachResponse
from skep.errors import CallError
from skep.netproxy.network.core.attachments import Attached
from skep.netproxy.network.saved import SavedAttachments
from skep.rpc.transport import GrpcTransport
from tests.support.forked import Fork
from tests.support.identities import Identities
from tests.support.netns import Lab, lab, needs_namespaces

START_S = 30.0
# No other test that runs in parallel uses this task name.
TASK = "t-cleaning"


class Node:
    """A node with its own state directory and ID."""

    def __init__(self, machine: Lab | None, directory: Path, node_id: str) -> None:
        self._machine = machine
        self._directory = directory
        self.state = directory / "netproxy"
        self.node_id = node_id
        self.socket = directory / "attach.sock"
        self.identity = Identities(directory / "identities").make(Role.WORKER, node_id)
        self.address = machine.address("n1") if machine else "127.0.0.1"

    def arguments(self, *extra_args: str, **overrides: str) -> list[str]:
        values = {
            "node-id": self.node_id,
            "cluster-id": "c1",
            "address": self.address,
            "attach": f"unix:{self.socket}",
            # Nothing listens there.
            "managers": f"{self.address}:1",
            "state-dir": str(self.state),
            "identity": str(self.identity),
            "plane": "kernel" if self._machine else "relay",
            **{name.replace("_", "-"): value for name, value in overrides.items()},
        }
        flags = [word for name, value in values.items() for word in (f"--{name}", value)]
        flags += extra_args
        return [sys.executable, "-P", "-m", "skep.netproxy.main", *flags]

    def clean(self, *extra_args: str, **overrides: str) -> subprocess.CompletedProcess[str]:
        command = self.arguments("--clean", *extra_args, **overrides)
        enter = ("nsenter", f"--net={self._machine.path('n1')}", "--") if self._machine else ()
        process = Fork((*enter, *command), os.environ)
        output, errors = process.communicate(60)
        return subprocess.CompletedProcess(command, process.returncode, output, errors)

    def start(self) -> subprocess.Popen[str]:
        """Start a netproxy and wait until it accepts calls from its worker."""
        assert self._machine is not None
        process = self._machine.start(self._machine.path("n1"), *self.arguments())
        asyncio.run(asyncio.wait_for(self._wait_until_up(process), START_S))
        return process

    async def _wait_until_up(self, process: subprocess.Popen[str]) -> None:
        request = AttachRequest(
            task_id=TaskId(TASK), service_id=ServiceId("s"), service_name="web", hostname="web.1"
        )
        channel = GrpcTransport().channel(f"unix:{self.socket}")
        while process.poll() is None:
            try:
                data = await channel.call(
                    "skep.v1.Netproxy/Attach", codec.encode(request), deadline_s=5
                )
                self.attached = codec.decode(AttachResponse, data)
                await channel.close()
                return
            except CallError:
                await asyncio.sleep(0.02)
        assert process.stderr is not None
        raise AssertionError(process.stderr.read())


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    with lab(1) as machine:
        new_node = Node(machine, tmp_path, f"{machine.name}-n1")
        try:
            yield new_node
        finally:
            for process in machine._processes:
                process.kill()
                process.wait()
            new_node.clean("--force")


@needs_namespaces()
def test_all_leftovers_of_a_node_are_removed_once_it_is_idle(node: Node) -> None:
    process = node.start()
    rejected = node.clean("--force")
    assert rejected.returncode == 2
    assert "another netproxy is already running" in rejected.stderr
    # A second netproxy with another state directory is rejected too.
    elsewhere = node.clean("--force", state_dir=f"{node.state}-2")
    assert elsewhere.returncode == 2
    assert f"another netproxy for node {node.node_id} is already running" in elsewhere.stderr
    process.terminate()
    process.communicate(timeout=START_S)

    inside = subprocess.Popen(["nsenter", f"--net={node.attached.namespace}", "sleep", "100"])
    try:
        rejected = node.clean()
        assert rejected.returncode == 2
        assert f"tasks are still running on this node: {TASK} (pid {inside.pid})" in rejected.stderr
    finally:
        inside.kill()
        inside.wait()

    dry_run = node.clean("--dry-run")
    assert dry_run.returncode == 0
    assert f"would remove: network namespace of task {TASK}" in dry_run.stdout
    assert Path(node.attached.namespace).exists()

    result = node.clean()
    assert result.returncode == 0, result.stderr
    lines = result.stdout.splitlines()
    assert "removed: DNS process" in lines
    assert f"removed: network namespace of task {TASK}" in lines
    assert any(line.startswith("removed: network namespace /run/skep/") for line in lines)
    assert not Path("/run/skep", node.node_id).exists()

    repeated = node.clean()
    assert (repeated.returncode, repeated.stdout) == (0, "")


@pytest.fixture
def relay_node(tmp_path: Path) -> Node:
    """Return a relay-plane node whose last netproxy had one task attached."""
    new_node = Node(None, tmp_path, "n-quiet")
    request = AttachRequest(task_id=TaskId("skt-t7"), service_id=ServiceId("s"), service_name="web")
    saved = SavedAttachments(
        format=1,
        cluster_id=ClusterId("c1"),
        node_id=NodeId(new_node.node_id),
        attached=(Attached(request=request, set_number=0),),
    )
    new_node.state.mkdir()
    (new_node.state / "attachments").write_bytes(encode(saved))
    return new_node


def test_running_task_without_namespace_is_found_by_its_environment(relay_node: Node) -> None:
    environ = {**os.environ, "SKEP_TASK_ID": "skt-t7"}
    task = subprocess.Popen(["sleep", "100"], env=environ)
    try:
        rejected = relay_node.clean()
        assert rejected.returncode == 2
        assert f"tasks are still running on this node: skt-t7 (pid {task.pid})" in rejected.stderr
        assert relay_node.clean("--force").returncode == 0
        assert not (relay_node.state / "attachments").exists()
    finally:
        task.kill()
        task.wait()


@pytest.mark.slow
def test_cleanup_options_require_clean(relay_node: Node) -> None:
    command = relay_node.arguments("--dry-run")
    result = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    assert result.returncode == 2
    assert "--dry-run and --force can only be used with --clean" in result.stderr
