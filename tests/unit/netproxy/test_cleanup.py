"""`netproxy --clean` as run on a node: processes on a lab node."""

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
# No other test that runs in parallel has a task of that name.
TASK = "t-cleaning"


class Node:
    """A node with its own state folder and ID."""

    def __init__(self, machine: Lab | None, folder: Path, node_id: str) -> None:
        self._machine = machine
        self._folder = folder
        self.state = folder / "netproxy"
        self.node_id = node_id
        self.socket = folder / "attach.sock"
        self.identity = Identities(folder / "identities").make(Role.WORKER, node_id)
        self.address = machine.address("n1") if machine else "127.0.0.1"

    def arguments(self, *more: str, **changed: str) -> list[str]:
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
            **{name.replace("_", "-"): value for name, value in changed.items()},
        }
        flags = [word for name, value in values.items() for word in (f"--{name}", value)]
        flags += more
        return [sys.executable, "-P", "-m", "skep.netproxy.main", *flags]

    def clean(self, *more: str, **changed: str) -> subprocess.CompletedProcess[str]:
        words = self.arguments("--clean", *more, **changed)
        enter = ("nsenter", f"--net={self._machine.path('n1')}", "--") if self._machine else ()
        process = Fork((*enter, *words), os.environ)
        output, errors = process.communicate(60)
        return subprocess.CompletedProcess(words, process.returncode, output, errors)

    def start(self) -> subprocess.Popen[str]:
        """A netproxy that takes its worker's calls."""
        assert self._machine is not None
        process = self._machine.start(self._machine.path("n1"), *self.arguments())
        asyncio.run(asyncio.wait_for(self._is_up(process), START_S))
        return process

    async def _is_up(self, process: subprocess.Popen[str]) -> None:
        request = AttachRequest(
            task_id=TaskId(TASK), service_id=ServiceId("s"), service_name="web", hostname="web.1"
        )
        channel = GrpcTransport().channel(f"unix:{self.socket}")
        while process.poll() is None:
            try:
                data = await channel.call(
                    "skep.v1.Attach/Attach", codec.encode(request), deadline_s=5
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
        made = Node(machine, tmp_path, f"{machine.name}-n1")
        try:
            yield made
        finally:
            for process in machine._processes:
                process.kill()
                process.wait()
            made.clean("--force")


@needs_namespaces()
def test_all_leftovers_of_a_node_are_removed_once_it_is_idle(node: Node) -> None:
    process = node.start()
    refused = node.clean("--force")
    assert refused.returncode == 2
    assert "another netproxy is already running" in refused.stderr
    # Nor may a second one run with another state folder.
    elsewhere = node.clean("--force", state_dir=f"{node.state}-2")
    assert elsewhere.returncode == 2
    assert f"another netproxy for node {node.node_id} is already running" in elsewhere.stderr
    process.terminate()
    process.communicate(timeout=START_S)

    inside = subprocess.Popen(["nsenter", f"--net={node.attached.namespace}", "sleep", "100"])
    try:
        refused = node.clean()
        assert refused.returncode == 2
        assert f"tasks are still running on this node: {TASK} (pid {inside.pid})" in refused.stderr
    finally:
        inside.kill()
        inside.wait()

    looked = node.clean("--dry-run")
    assert looked.returncode == 0
    assert f"would remove: network namespace of task {TASK}" in looked.stdout
    assert Path(node.attached.namespace).exists()

    done = node.clean()
    assert done.returncode == 0, done.stderr
    said = done.stdout.splitlines()
    assert "removed: DNS process" in said
    assert f"removed: network namespace of task {TASK}" in said
    assert any(line.startswith("removed: network namespace /run/skep/") for line in said)
    assert not Path("/run/skep", node.node_id).exists()

    again = node.clean()
    assert (again.returncode, again.stdout) == (0, "")


@pytest.fixture
def quiet(tmp_path: Path) -> Node:
    """A relay-plane node whose last netproxy had one task attached."""
    made = Node(None, tmp_path, "n-quiet")
    request = AttachRequest(task_id=TaskId("skt-t7"), service_id=ServiceId("s"), service_name="web")
    saved = SavedAttachments(
        format=1,
        cluster_id=ClusterId("c1"),
        node_id=NodeId(made.node_id),
        attached=(Attached(request=request, set_number=0),),
    )
    made.state.mkdir()
    (made.state / "attachments").write_bytes(encode(saved))
    return made


def test_running_task_without_namespace_is_found_by_its_environment(quiet: Node) -> None:
    environ = {**os.environ, "SKEP_TASK_ID": "skt-t7"}
    task = subprocess.Popen(["sleep", "100"], env=environ)
    try:
        refused = quiet.clean()
        assert refused.returncode == 2
        assert f"tasks are still running on this node: skt-t7 (pid {task.pid})" in refused.stderr
        assert quiet.clean("--force").returncode == 0
        assert not (quiet.state / "attachments").exists()
    finally:
        task.kill()
        task.wait()


def test_cleaning_options_require_clean(quiet: Node) -> None:
    words = quiet.arguments("--dry-run")
    done = subprocess.run(words, capture_output=True, text=True, check=False, timeout=60)
    assert done.returncode == 2
    assert "--dry-run and --force can only be used with --clean" in done.stderr
