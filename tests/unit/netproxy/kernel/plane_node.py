"""The whole kernel data plane on one node in a network namespace."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import cast

import pytest

from skep.domain.base import ServiceId, TaskId, replace
from skep.domain.messages.attach import AttachRequest
from skep.domain.messages.endpoints import NodeEntry, ServiceEndpoints
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.kernel.adapters.cleanup import clean
from skep.netproxy.kernel.adapters.plane import KernelPlane
from skep.netproxy.kernel.bpf.adapters import cgroup
from skep.netproxy.kernel.links.adapters.node_config import NodeConfig
from skep.netproxy.kernel.vips.adapters import bpf_vips
from skep.netproxy.relay.adapters.pool import Relay
from skep.rpc.transport import GrpcTransport
from skep.runtime.disk import RealDisk
from skep.runtime.env import Env, real_env
from tests.support.netns import Lab
from tests.unit.netproxy.kernel.lab import Task
from tests.unit.netproxy.kernel.snapshots import HERE, NETWORKS, WEB, task

needs_bpf = pytest.mark.skipif(
    bpf_vips.unsupported_reason() is not None, reason=f"{bpf_vips.unsupported_reason()}"
)
VIP, PORT, PUBLISHED = "10.0.1.2", 80, 8080
DEADLINE_S = 30.0


class _NoRelay:
    """A stub for the relay, which is tested elsewhere."""

    worker_count = 0
    worker_pids = ()

    def set_services(self, _: object) -> None:
        pass

    async def serve(self, *_: object) -> tuple[str, ...]:
        return ()

    def is_open(self, _: object) -> bool:
        return True

    async def close(self, _: float) -> None:
        pass


class Node:
    """Node n1 of a lab. Everything runs in its namespace."""

    def __init__(self, machine: Lab, directory: Path) -> None:
        self.machine = machine
        self.name = f"{machine.name}-n1"
        self.config = NodeConfig(self.name, machine.address("n1"), directory=directory / "run")
        self.directory = directory
        self.snapshot = _snapshot(machine, WEB)
        self.servers: list[Task] = []
        self.clients: list[Task] = []

    def run(self, work: Callable[[], Awaitable[None]]) -> None:
        async def scenario() -> None:
            await work()

        self.machine.run("n1", lambda: asyncio.run(asyncio.wait_for(scenario(), DEADLINE_S)))

    async def open_plane(
        self, mode: str, ports_mode: str = "nft", *, counts_traffic: bool = False
    ) -> KernelPlane:
        disk = RealDisk(self.directory / "disk")
        env: Env = real_env(self.name, GrpcTransport(), disk)
        disk.close()
        plane = KernelPlane(env, self.config, HERE, cast(Relay, _NoRelay()))
        await plane.open(mode, ports_mode, count_traffic=counts_traffic)
        return plane

    async def apply(self, plane: KernelPlane, *services: ServiceEndpoints) -> None:
        self.snapshot = _snapshot(self.machine, *services) if services else self.snapshot
        assert await plane.apply(self.snapshot) == ()

    async def attach(self, plane: KernelPlane, *numbers: int) -> None:
        for number in numbers:
            joined = await plane.attach(request(number), self.snapshot)
            assert joined.namespace == str(self.path(number))

    def path(self, number: int) -> Path:
        return self.config.tasks / f"t{number}"

    @property
    def cgroup(self) -> Path:
        root = cgroup.root()
        assert root is not None
        return root / "skep" / self.name

    def serve(self, *numbers: int) -> None:
        for number in numbers:
            self.servers.append(self._start(number, None))
            addresses = (f"10.0.1.{number}", f"10.255.1.{number}")
            self.servers[-1].call("serve", addresses, PORT)

    def client(self, number: int, *, is_in_cgroup: bool) -> Task:
        self.clients.append(self._start(number, self.cgroup if is_in_cgroup else None))
        return self.clients[-1]

    def _start(self, number: int, directory: Path | None) -> Task:
        # The path is relative to the directory of named namespaces.
        return Task(f"../..{self.path(number)}", directory)

    def close(self) -> None:
        for process in (*self.clients, *self.servers):
            process.close()
        assert self.machine.run("n1", lambda: asyncio.run(clean(self.config))) == ()


def request(number: int) -> AttachRequest:
    attachments = task(number, HERE).attachments
    return AttachRequest(
        task_id=TaskId(f"t{number}"),
        service_id=ServiceId("web"),
        service_name="web",
        attachments=attachments,
    )


def _snapshot(machine: Lab, *services: ServiceEndpoints) -> ClusterSnapshot:
    this_node = NodeEntry(
        node_id=HERE,
        address=machine.address("n1"),
        ingress_address="10.255.0.2",
    )
    both = (task(11, HERE), task(12, HERE))
    local_services = [
        replace(s, endpoints=both) if s.endpoints is WEB.endpoints else s for s in services
    ]
    by_id = {service.service_id: service for service in local_services}
    return ClusterSnapshot(7, by_id, {HERE: this_node}, NETWORKS, frozenset(NETWORKS))
