"""Tests for attaching process tasks to networks through netproxy.

The netproxy is a fake that serves the real protocol on a real socket. Namespaces and mounts are
real.
"""

from __future__ import annotations

import asyncio
import subprocess
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest

from skep.api import codec
from skep.domain.base import NetworkId, NodeId, TaskId, replace
from skep.domain.messages.attach import (
    AttachmentResult,
    AttachRequest,
    AttachResponse,
    DetachRequest,
    HoldTasksRequest,
)
from skep.domain.messages.session import Assignment
from skep.domain.options.option import with_value
from skep.domain.rows.objects import Attachment
from skep.domain.spec.service import HealthCheck
from skep.errors import CallError, Code, Rejected, Retryable
from skep.rpc.transport import GrpcTransport
from skep.runtime.disk import RealDisk
from skep.runtime.env import Service, real_env
from skep.worker.engine.network import TaskNetwork
from skep.worker.engine.process.adapters.engine import ProcessEngine
from skep.worker.engine.process.adapters.files import search_line
from tests.unit.worker.engine.process.adapters.harness import GROUP, NODE, assignment


class FakeNetproxy:
    """A fake netproxy that records requests and returns a configured response or error."""

    def __init__(self) -> None:
        self.response = AttachResponse()
        self.error: CallError | None = None
        self.requests: list[object] = []
        self.changed = asyncio.Condition()

    def service(self) -> Service:
        async def attach(data: bytes) -> bytes:
            if self.error is not None:
                raise self.error
            self.requests.append(codec.decode(AttachRequest, data))
            return codec.encode(self.response)

        async def detach(data: bytes) -> bytes:
            if self.error is not None:
                raise self.error
            async with self.changed:
                self.requests.append(codec.decode(DetachRequest, data).task_id)
                self.changed.notify_all()
            return codec.encode(AttachmentResult(node_id=NodeId("n1")))

        async def hold(data: bytes) -> bytes:
            async with self.changed:
                self.requests.append(codec.decode(HoldTasksRequest, data).task_ids)
                self.changed.notify_all()
            return codec.encode(AttachmentResult(node_id=NodeId("n1")))

        calls = {"Attach": attach, "Detach": detach, "HoldTasks": hold}
        return Service({f"skep.v1.Netproxy/{name}": call for name, call in calls.items()})


def on_network(task_id: str, *command: str) -> Assignment:
    task = assignment(task_id, *command)
    attached = (Attachment(network_id=NetworkId("x"), address="10.0.0.3"),)
    return replace(task, task=replace(task.task, attachments=attached))


def run_with_netproxy(tmp_path: Path, body: object, plane: str = "relay") -> None:
    """Run `body(engine, netproxy)` with an engine and a fake netproxy."""

    async def go() -> None:
        netproxy = FakeNetproxy()
        address = f"unix:/tmp/skt-{uuid.uuid4().hex[:8]}.sock"
        listener = await GrpcTransport().listen(address, netproxy.service())
        env = real_env("n1", GrpcTransport(), RealDisk(tmp_path / "disk"))
        engine = ProcessEngine(tmp_path / "tasks", env, GROUP, TaskNetwork(env, address, plane))
        try:
            async with asyncio.timeout(20):
                await body(engine, netproxy)  # type: ignore[operator]
        finally:
            for existing in await engine.existing():
                await engine.stop(existing.task_id)
            await engine.close()
            await listener.close()
            Path(address.removeprefix("unix:")).unlink(missing_ok=True)

    asyncio.run(go())


async def output_of(engine: ProcessEngine, tmp_path: Path, task: Assignment) -> str:
    task_id = TaskId(task.task.id)
    await engine.prepare(task, NODE)
    await engine.start(task_id)
    exit_ = await engine.wait(task_id)
    errors = (tmp_path / "tasks" / task_id / "stderr").read_text()
    assert exit_.exit_code == 0, errors
    return (tmp_path / "tasks" / task_id / "stdout").read_text()


@pytest.mark.host("root")
def test_task_has_private_hosts_and_resolv_conf(tmp_path: Path) -> None:
    async def body(engine: ProcessEngine, netproxy: FakeNetproxy) -> None:
        netproxy.response = AttachResponse(
            resolv_conf="nameserver 127.33.255.0\n",
            hosts="10.0.0.3\tweb.3\n",
            dns="127.33.255.0:53",
        )
        task = on_network("t1", "sh", "-c", "cat /etc/resolv.conf /etc/hosts; echo $SKEP_DNS")
        search = search_line(Path("/etc/resolv.conf").read_text())
        assert await output_of(engine, tmp_path, task) == (
            f"nameserver 127.33.255.0\n{search}10.0.0.3\tweb.3\n127.33.255.0:53\n"
        )
        attach_request, detached = netproxy.requests
        assert isinstance(attach_request, AttachRequest)
        assert attach_request.attachments == task.task.attachments
        assert attach_request.hostname == "web.3.t1"
        assert detached == "t1", "the address of an exited task may be reused"
        assert "nameserver 127.33.255.0" not in Path("/etc/resolv.conf").read_text()

    run_with_netproxy(tmp_path, body)


@pytest.fixture
def namespace() -> Iterator[str]:
    name = f"skt-{uuid.uuid4().hex[:8]}"
    subprocess.run(("ip", "netns", "add", name), check=True)
    yield f"/run/netns/{name}"
    subprocess.run(("ip", "netns", "delete", name), check=True)


@pytest.mark.host("root")
def test_a_task_and_its_probes_run_in_its_namespace(tmp_path: Path, namespace: str) -> None:
    print_namespace = "readlink /proc/self/ns/net"
    expected = f"net:[{Path(namespace).stat().st_ino}]"

    async def body(engine: ProcessEngine, netproxy: FakeNetproxy) -> None:
        netproxy.response = AttachResponse(namespace=namespace, address="0.0.0.0")
        task = assignment(
            "t1", "sh", "-c", f"{print_namespace}; echo $SKEP_TASK_ADDRESS; exec sleep 60"
        )
        await engine.prepare(task, NODE)
        await engine.start(TaskId("t1"))
        test = HealthCheck(test=("CMD-SHELL", f'test "$({print_namespace})" = "{expected}"'))
        assert await engine.probe(TaskId("t1"), test) is None
        output = tmp_path / "tasks" / "t1" / "stdout"
        while len(output.read_text().splitlines()) < 2:  # noqa: ASYNC110 - bounded by the test timeout
            await asyncio.sleep(0.01)
        assert output.read_text().splitlines() == [expected, "0.0.0.0"]

    run_with_netproxy(tmp_path, body, plane="kernel")


@pytest.mark.host("root")
def test_health_check_on_the_relay_plane_finds_its_own_task(tmp_path: Path) -> None:
    async def body(engine: ProcessEngine, netproxy: FakeNetproxy) -> None:
        netproxy.response = AttachResponse(resolv_conf="nameserver 127.33.255.0\n")
        task = with_value(on_network("t1", "sleep", "60"), "task.address", "127.32.0.9")
        script = tmp_path / "check"
        script.write_text(f"getent hosts {task.spec.name} | grep -q '^127.32.0.9 '")
        check = HealthCheck(test=("CMD", "sh", str(script)))
        await engine.prepare(with_value(task, "spec.task.run.health", check), NODE)
        await engine.start(TaskId("t1"))
        assert await engine.probe(TaskId("t1"), check) is None

    run_with_netproxy(tmp_path, body)


def test_without_networks_the_relay_plane_needs_no_netproxy(tmp_path: Path) -> None:
    async def body(engine: ProcessEngine, netproxy: FakeNetproxy) -> None:
        netproxy.error = CallError(Code.UNAVAILABLE, "the netproxy is down")
        assert await output_of(engine, tmp_path, assignment("t1", "echo", "hi")) == "hi\n"

    run_with_netproxy(tmp_path, body)


def test_a_task_waits_for_a_netproxy_that_knows_its_networks(tmp_path: Path) -> None:
    async def body(engine: ProcessEngine, netproxy: FakeNetproxy) -> None:
        netproxy.error = CallError(Code.UNAVAILABLE, "network x is not known on this node yet")
        with pytest.raises(Retryable, match="network x is not known"):
            await engine.prepare(on_network("t1", "echo", "hi"), NODE)
        netproxy.error = None
        assert await output_of(engine, tmp_path, on_network("t1", "echo", "hi")) == "hi\n"

    run_with_netproxy(tmp_path, body)


def test_virtual_ips_are_requested_by_name(tmp_path: Path) -> None:
    async def body(engine: ProcessEngine, netproxy: FakeNetproxy) -> None:
        netproxy.response = AttachResponse(vips=(("db", "127.33.0.7"),))
        task = on_network("t1", "echo", '{{vip "db"}}')
        assert await output_of(engine, tmp_path, task) == "127.33.0.7\n"
        request = netproxy.requests[0]
        assert isinstance(request, AttachRequest)
        assert request.names == ("db",)

    run_with_netproxy(tmp_path, body)


def test_a_new_agent_sends_the_list_of_live_tasks(tmp_path: Path) -> None:
    async def body(engine: ProcessEngine, netproxy: FakeNetproxy) -> None:
        await engine.prepare(on_network("t1", "sleep", "60"), NODE)
        await engine.start(TaskId("t1"))
        await engine.existing()
        async with netproxy.changed:
            await netproxy.changed.wait_for(lambda: ("t1",) in netproxy.requests)

    run_with_netproxy(tmp_path, body)


def test_a_task_whose_preparation_failed_is_detached(tmp_path: Path) -> None:
    async def body(engine: ProcessEngine, netproxy: FakeNetproxy) -> None:
        with pytest.raises(Rejected):
            await engine.prepare(on_network("t1", "/no/such/program"), NODE)
        async with netproxy.changed:
            await netproxy.changed.wait_for(lambda: "t1" in netproxy.requests)

    run_with_netproxy(tmp_path, body)


def test_a_task_that_is_stopped_before_it_starts_is_detached(tmp_path: Path) -> None:
    async def body(engine: ProcessEngine, netproxy: FakeNetproxy) -> None:
        await engine.prepare(on_network("t1", "sleep", "60"), NODE)
        await engine.stop(TaskId("t1"))
        assert netproxy.requests[-1] == "t1"
        await engine.remove(TaskId("t1"))

    run_with_netproxy(tmp_path, body)


def test_failed_detach_is_retried(tmp_path: Path) -> None:
    async def body(engine: ProcessEngine, netproxy: FakeNetproxy) -> None:
        await engine.existing()
        await engine.prepare(on_network("t1", "sleep", "60"), NODE)
        netproxy.error = CallError(Code.UNAVAILABLE, "busy")
        await engine.stop(TaskId("t1"))
        netproxy.error = None
        async with netproxy.changed:
            await netproxy.changed.wait_for(lambda: () in netproxy.requests)

    run_with_netproxy(tmp_path, body)


def test_nothing_is_detached_before_all_live_tasks_are_known(tmp_path: Path) -> None:
    """A restarted agent may learn about an exited task before it has listed the other tasks."""

    async def body(engine: ProcessEngine, netproxy: FakeNetproxy) -> None:
        await engine.prepare(on_network("t1", "sleep", "60"), NODE)
        netproxy.error = CallError(Code.UNAVAILABLE, "busy")
        await engine.stop(TaskId("t1"))
        netproxy.error = None
        await engine.prepare(on_network("t2", "sleep", "60"), NODE)
        assert not [request for request in netproxy.requests if isinstance(request, tuple)]
        await engine.existing()
        async with netproxy.changed:
            await netproxy.changed.wait_for(lambda: ("t1", "t2") in netproxy.requests)

    run_with_netproxy(tmp_path, body)
