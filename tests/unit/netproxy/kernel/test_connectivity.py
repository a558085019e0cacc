"""Links and relay get only what differs, or what may be wrong."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from skep.domain.base import NetworkId, NodeId
from skep.domain.messages.endpoints import NetworkEntry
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


class Asked:
    """Links and a relay that note what they are asked for."""

    def __init__(self) -> None:
        self.notes: list[str] = []
        self.problems: tuple[str, ...] = ()
        self.worker_count, self.worker_pids = 2, [1, 2]

    async def apply(self, *_: object) -> tuple[str, ...]:
        self.notes.append("links")
        return self.problems

    async def ensure_ingress(self, *_: object) -> None:
        self.notes.append("end")

    async def repair_egress(self) -> None:
        self.notes.append("egress")

    async def serve(self, listeners: tuple[Listener, ...]) -> tuple[str, ...]:
        self.notes.append("relay")
        return self.problems


class Stage:
    """The links and the relay, and what the last step asked of them."""

    def __init__(self) -> None:
        self.asked = Asked()
        self.connectivity = Connectivity(cast("Links", self.asked), cast("Relay", self.asked))

    def connect(self, plan: KernelPlan = PLAN) -> list[str]:
        self.asked.notes.clear()
        asyncio.run(self.connectivity.connect(plan))
        return list(self.asked.notes)

    def serve(self, plan: KernelPlan = PLAN) -> list[str]:
        self.asked.notes.clear()
        asyncio.run(self.connectivity.serve(plan))
        return list(self.asked.notes)


@pytest.fixture
def stage() -> Stage:
    made = Stage()
    assert made.connect() == ALL
    assert made.serve() == ["relay"]
    return made


def test_what_is_done_is_not_asked_for_again(stage: Stage) -> None:
    again = replace(PLAN, version=2)
    assert stage.connect(again) == []
    assert stage.serve(again) == []


def test_what_differs_is(stage: Stage) -> None:
    assert stage.connect(replace(PLAN, peers={"a": ()})) == ["links"]
    assert stage.connect(replace(PLAN, peers={"a": ()}, ingress_address="10.255.0.3")) == ALL[1:]
    assert stage.serve(replace(PLAN, listeners=(cast("Listener", None),))) == ["relay"]


def test_what_has_failed_is(stage: Stage) -> None:
    stage.asked.problems = ("no",)
    other = replace(PLAN, networks=(), listeners=(cast("Listener", None),))
    for _ in range(2):
        assert stage.connect(other) == ["links"]
        assert stage.serve(other) == ["relay"]
    stage.asked.problems = ()
    assert (stage.connect(other), stage.serve(other)) == (["links"], ["relay"])
    assert (stage.connect(other), stage.serve(other)) == ([], [])


def test_what_others_have_changed_is(stage: Stage) -> None:
    stage.connectivity.forget()
    assert (stage.connect(), stage.serve()) == (ALL, ["relay"])
    stage.connectivity.invalidate()
    assert (stage.connect(), stage.serve()) == (["links"], [])


def test_a_relay_that_lacks_a_worker_is(stage: Stage) -> None:
    stage.asked.worker_pids.pop()
    assert stage.serve() == ["relay"]


def test_a_tunnel_is_looked_at_every_time(stage: Stage) -> None:
    sealed = replace(PLAN, tunnel=Tunnel("10.255.0.2", 16))
    assert stage.connect(sealed) == ["links"]
    assert stage.connect(sealed) == ["links"]


def test_a_node_without_its_address_is_a_difference(tmp_path: Path) -> None:
    """Regular checks continue, and `skep network doctor` shows why nothing can be compared."""
    why = "no interface has the address 192.0.2.1"

    class Refusing:
        async def differences(self, *_: object) -> tuple[str, ...]:
            raise Rejected(why)

        def forget(self) -> None:
            pass

    async def body() -> tuple[str, ...]:
        env = real_env("n1", GrpcTransport(), RealDisk(tmp_path))
        relay = cast("Relay", None)
        plane = KernelPlane(env, NodeConfig("n1", "192.0.2.1"), NodeId("n1"), relay)
        parts = dict.fromkeys(("links", "connectivity", "ingress", "vips"), Refusing())
        plane._opened = cast("Any", SimpleNamespace(**parts))
        return await plane.differences()

    assert asyncio.run(body()) == (f"published ports: failed to read kernel state: {why}",)
