"""Tests that the links and the relay are reconfigured only when something changed or failed."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from skep.domain.base import NetworkId, NodeId
from skep.domain.messages.endpoints import NetworkEntry
from skep.domain.messages.netproxy_errors import (
    NetproxyError,
    all_ports_error,
    node_error,
)
from skep.errors import Rejected
from skep.netproxy.kernel.adapters.connectivity import Connectivity
from skep.netproxy.kernel.adapters.links import Links
from skep.netproxy.kernel.adapters.plane import KernelPlane
from skep.netproxy.kernel.core.plan import KernelPlan
from skep.netproxy.kernel.links.adapters.node_config import NodeConfig
from skep.netproxy.kernel.links.core.overlays import Peer
from skep.netproxy.kernel.wireguard.core import Tunnel
from skep.netproxy.relay.adapters.pool import Relay
from skep.netproxy.relay.core.protocol import Listener
from skep.rpc.transport import GrpcTransport
from skep.runtime.disk import RealDisk
from skep.runtime.env import real_env
from tests.unit.netproxy.kernel.support import network

INGRESS = NetworkEntry(
    network_id=NetworkId("in"), name="ingress", vni=8, subnet="10.255.0.0/16", is_ingress=True
)
PLAN = KernelPlan(
    version=1,
    networks=(network("a", 7),),
    peers={"a": (Peer("10.0.1.9", "192.0.2.3"),)},
    ingress=INGRESS,
    ingress_address="10.255.0.2",
)
ALL = ["links", "egress", "end"]


class CallRecorder:
    """A fake for both the links and the relay that records the calls it receives."""

    def __init__(self) -> None:
        self.calls: list[str] = []
        self.problems: tuple[NetproxyError, ...] = ()
        self.worker_count, self.worker_pids = 2, [1, 2]

    async def apply(self, *_: object) -> tuple[NetproxyError, ...]:
        self.calls.append("links")
        return self.problems

    async def ensure_ingress(self, *_: object) -> None:
        self.calls.append("end")

    async def repair_egress(self) -> None:
        self.calls.append("egress")

    async def serve(self, listeners: tuple[Listener, ...]) -> tuple[NetproxyError, ...]:
        self.calls.append("relay")
        return self.problems


class Harness:
    """A `Connectivity` with fake links and relay. Each step returns the calls that it caused."""

    def __init__(self) -> None:
        self.recorder = CallRecorder()
        self.connectivity = Connectivity(cast("Links", self.recorder), cast("Relay", self.recorder))

    def connect(self, plan: KernelPlan = PLAN) -> list[str]:
        self.recorder.calls.clear()
        asyncio.run(self.connectivity.connect(plan))
        return list(self.recorder.calls)

    def serve(self, plan: KernelPlan = PLAN) -> list[str]:
        self.recorder.calls.clear()
        asyncio.run(self.connectivity.serve(plan))
        return list(self.recorder.calls)


@pytest.fixture
def harness() -> Harness:
    result = Harness()
    assert result.connect() == ALL
    assert result.serve() == ["relay"]
    return result


def test_unchanged_plan_is_not_reapplied(harness: Harness) -> None:
    again = replace(PLAN, version=2)
    assert harness.connect(again) == []
    assert harness.serve(again) == []


def test_changed_parts_are_reapplied(harness: Harness) -> None:
    assert harness.connect(replace(PLAN, peers={"a": ()})) == ["links"]
    assert harness.connect(replace(PLAN, peers={"a": ()}, ingress_address="10.255.0.3")) == ALL[1:]
    assert harness.serve(replace(PLAN, listeners=(cast("Listener", None),))) == ["relay"]


def test_failed_parts_are_retried(harness: Harness) -> None:
    harness.recorder.problems = (node_error("no"),)
    changed_plan = replace(PLAN, networks=(), listeners=(cast("Listener", None),))
    for _ in range(2):
        assert harness.connect(changed_plan) == ["links"]
        assert harness.serve(changed_plan) == ["relay"]
    harness.recorder.problems = ()
    assert (harness.connect(changed_plan), harness.serve(changed_plan)) == (["links"], ["relay"])
    assert (harness.connect(changed_plan), harness.serve(changed_plan)) == ([], [])


def test_external_changes_trigger_reapply(harness: Harness) -> None:
    harness.connectivity.forget()
    assert (harness.connect(), harness.serve()) == (ALL, ["relay"])
    harness.connectivity.invalidate()
    assert (harness.connect(), harness.serve()) == (["links"], [])


def test_relay_with_missing_worker_is_reapplied(harness: Harness) -> None:
    harness.recorder.worker_pids.pop()
    assert harness.serve() == ["relay"]


def test_tunnel_is_checked_every_time(harness: Harness) -> None:
    encrypted = replace(PLAN, tunnel=Tunnel("10.255.0.2", 16))
    assert harness.connect(encrypted) == ["links"]
    assert harness.connect(encrypted) == ["links"]


def test_missing_node_address_is_reported_as_difference(tmp_path: Path) -> None:
    """Periodic checks continue, and `skep network doctor` shows why the comparison failed."""
    reason = "no interface has the address 192.0.2.1"

    class Refusing:
        async def differences(self, *_: object) -> tuple[NetproxyError, ...]:
            raise Rejected(reason)

        def forget(self) -> None:
            pass

    async def body() -> tuple[NetproxyError, ...]:
        env = real_env("n1", GrpcTransport(), RealDisk(tmp_path))
        relay = cast("Relay", None)
        plane = KernelPlane(env, NodeConfig("n1", "192.0.2.1"), NodeId("n1"), relay)
        parts = dict.fromkeys(("links", "connectivity", "ingress", "vips", "host"), Refusing())
        plane._opened = cast("Any", SimpleNamespace(**parts))
        return await plane.differences()

    assert asyncio.run(body()) == (all_ports_error(f"failed to read kernel state: {reason}"),)
