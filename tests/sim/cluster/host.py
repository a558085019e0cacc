"""One machine's sysctls and VXLAN filter table, and a netproxy that manages them.

The netproxy consists of the production `NodeNetwork`, `KernelPlane`, `Host` and `FilterManager`.
The other parts of the data plane are stubs, and the scenario takes the place of the managers.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import Callable
from concurrent.futures import Executor
from dataclasses import replace
from ipaddress import IPv4Network
from types import SimpleNamespace
from typing import Any

import pytest

from skep.domain.base import NetworkId, NodeId
from skep.domain.messages.endpoints import NetworkEntry, NodeEntry
from skep.domain.messages.netproxy_errors import (
    NetproxyError,
)
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.endpoint_watcher.core.endpoints import LONGEST_RETRY_S
from skep.netproxy.kernel.adapters.plane import KernelPlane
from skep.netproxy.kernel.host.adapters import host, settings, vxlan_filter
from skep.netproxy.kernel.links.adapters.node_config import NodeConfig
from skep.netproxy.kernel.links.core.names import HOST_INGRESS
from skep.netproxy.kernel.nft.adapters import counter
from skep.netproxy.kernel.nft.adapters.nft import NftFailed
from skep.netproxy.kernel.nft.core.reader import Listing
from skep.netproxy.linux import netns
from skep.netproxy.main import _connect_checks
from skep.netproxy.network.node import NodeNetwork
from skep.runtime import hostnet
from skep.runtime.env import Env
from tests.sim.cluster.machine import CLUSTER
from tests.sim.cluster.plane import FakeNameServer, Kernel, PlaneBehavior
from tests.sim.environment.world import World

INGRESS = NetworkEntry(
    network_id=NetworkId("ingress"), name="ingress", vni=8192, subnet="10.0.0.0/24", is_ingress=True
)
SYSCTLS = ("ipv4/ip_forward", "ipv4/tcp_tw_reuse", "ipv4/conf/eth0/forwarding")
_COMMAND = re.compile(r"^(add|delete|flush) (\w+) ip \S+ ?(\w*) ?(.*)$", re.MULTILINE)


def make_node(number: int) -> NodeEntry:
    """Return a node of the current release. The simulated machine has number 1."""
    return NodeEntry(
        node_id=NodeId(f"w{number}"),
        name=f"w{number}",
        address=f"192.168.0.{number}",
        ingress_address=f"10.0.0.{number}",
    )


class FilterTable:
    """A fake `Nft` that executes the filter's commands, and applies its rules to packets."""

    def __init__(self) -> None:
        self.contents: dict[str, list[str]] = {}
        """The rules of each chain and the elements of each set. Empty if there is no table."""
        self.rejected = 0
        self.is_read_only = False

    def run(self, script: str) -> str:
        contents = {name: list(items) for name, items in self.contents.items()}
        for verb, kind, name, rest in _COMMAND.findall(script):
            elements = rest.strip("{ }").split(", ")
            if self.is_read_only or (kind != "table" and name not in contents):
                raise NftFailed(f"cannot {verb} {kind} {name}")
            if kind == "table":
                contents = {name: [] for name in re.findall(r"(?:set|chain) (\w+) \{", script)}
                self.rejected = 0
            elif verb == "flush":
                contents[name] = []
            elif verb == "add":
                contents[name] += [rest] if kind == "rule" else elements
            elif set(elements) <= set(contents[name]):
                contents[name] = [item for item in contents[name] if item not in elements]
            else:
                raise NftFailed(f"element not found in {name}")
        self.contents = contents
        return ""

    def read(self, table: str) -> Listing | None:
        if not self.contents:
            return None
        elements: dict[str, list[Any]] = {"nodes": self.contents["nodes"]}
        for name in ("verified", "responses"):
            elements[name] = [{"concat": item.split(" . ")} for item in self.contents[name]]
        return Listing(self.contents, elements, {})

    def accepts(self, source: str, vni: int = INGRESS.vni) -> bool:
        """Return whether a VXLAN packet would be accepted."""
        if not self.contents.get("input") or source in self.contents["nodes"]:
            return True
        pattern = rf"ip saddr != @nodes .*\b{vni}\b.* drop"
        return not any(re.fullmatch(pattern, rule) for rule in self.contents["received"])

    def receive(self, source: str, token: bytes = b"") -> None:
        """Handle a packet on the ingress network, which may be the response to a challenge."""
        for rule in self.contents.get("challenges", ()):
            if f" 0x{token.hex()} " in rule:
                mark = rule.partition("mark set ")[2].split()[0]
                self.contents["responses"].append(f"{mark} . {source}")
                return
        self.rejected += not self.accepts(source)


class SimHost:
    """A machine with running networks, on which the filter's table has been flushed.

    Attributes:
        locked: Sysctls that cannot be written.
        problems: The problems that netproxy last reported to the managers.
        on_challenge: Called with the ingress address and token of each challenge.
    """

    network: NodeNetwork

    def __init__(self, world: World, patch: pytest.MonkeyPatch) -> None:
        self.table = FilterTable()
        self.sysctls = dict.fromkeys(SYSCTLS, 1)
        self.locked: set[str] = set()
        self.problems: tuple[NetproxyError, ...] = ()
        self.on_challenge: Callable[[str, bytes], None] = lambda address, token: None
        self.process = world.node("netproxy", self._main)
        self._own = make_node(1)
        self._snapshot = ClusterSnapshot(networks={INGRESS.network_id: INGRESS})
        self._lost: list[NodeId] = []
        self._changed = asyncio.Event()
        self._rng = world.rng("host")
        patch.setattr(world.loop, "run_in_executor", self._run_blocking)
        self._replace_kernel(patch)

    def publish(self, others: list[NodeEntry], lost: list[NodeId]) -> None:
        """Send the other nodes to netproxy, as the managers do."""
        nodes = {node.node_id: node for node in (self._own, *others)}
        self._snapshot = replace(self._snapshot, version=self._snapshot.version + 1, nodes=nodes)
        self._lost = lost
        self._changed.set()

    async def restart(self) -> None:
        """Kill netproxy if it is running, start it, and wait until it has applied its state."""
        self.process.crash()
        self.process.boot()
        await asyncio.sleep(0.1)

    async def _main(self, env: Env) -> None:
        config = NodeConfig(self._own.node_id, self._own.address)
        plane = KernelPlane(env, config, self._own.node_id, _stub(set_services=_nothing))
        plane._opened = _stub(
            host=host.Host(env, config, Executor(), use_fastpath=False),
            links=_stub(differences=_succeed, attached=_succeed, find_port_conflict=_nothing),
            connectivity=_stub(connect=_succeed, serve=_succeed, forget=_nothing),
            ingress=_stub(forget=_nothing, tracking_reason=""),
            vips=_stub(forget=_nothing),
        )
        names = FakeNameServer(env, Kernel(), PlaneBehavior(), env.rng)
        network = self.network = NodeNetwork(env, (CLUSTER, self._own.node_id), plane, names, None)
        changed = self._changed = asyncio.Event()
        _connect_checks(network, plane.host, changed.set)
        env.spawn("host", plane.host.watch())
        env.spawn("audit", network.audit())
        while True:
            network.set_lost_nodes(self._lost)
            self.problems = await network.apply(self._snapshot)
            # Like the endpoint watcher, retry while there are problems.
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(LONGEST_RETRY_S if self.problems else None):
                    await changed.wait()
            changed.clear()

    def _replace_kernel(self, patch: pytest.MonkeyPatch) -> None:
        table, route = self.table, hostnet.Route(IPv4Network("0.0.0.0/0"), "eth0")
        patch.setattr(KernelPlane, "_write_rules", lambda *_: ((), ()))
        patch.setattr(KernelPlane, "_rule_differences", _nothing)
        patch.setattr(host, "Nft", lambda: table)
        patch.setattr(host, "socket", _stub(if_nameindex=lambda: [(1, HOST_INGRESS)]))
        patch.setattr(host, "has_legacy_rules", lambda: False)
        patch.setattr(counter, "packets", lambda *_: table.rejected)
        patch.setattr(counter, "exists", self._has_table)
        patch.setattr(hostnet, "read_routes", lambda: [route])
        patch.setattr(netns, "sysctl", self._write_sysctl)
        patch.setattr(settings, "read_sysctl", self.sysctls.get)
        patch.setattr(settings, "find_link_drift", _nothing)
        patch.setattr(settings, "find_mtu_drift", _nothing)
        patch.setattr(vxlan_filter, "secrets", _stub(token_bytes=self._rng.randbytes))
        patch.setattr(vxlan_filter, "_send_challenges", self._send_challenges)

    async def _run_blocking(
        self, _: Executor, work: Callable[..., object], *args: object
    ) -> object:
        await asyncio.sleep(0.002)
        return work(*args)

    def _has_table(self, name: str, *_: object) -> bool:
        return self.table.contents != {} if "vxlan" in name else "access" not in name

    def _write_sysctl(self, name: str, value: int) -> None:
        if name in self.locked:
            raise PermissionError("read-only file system")
        self.sysctls[name] = value

    def _send_challenges(self, tokens: dict[str, bytes]) -> None:
        for address, token in tokens.items():
            self.on_challenge(address, token)


def _stub(**attributes: object) -> Any:
    return SimpleNamespace(**attributes)


def _nothing(*_: object) -> tuple[()]:
    return ()


async def _succeed(*_: object) -> tuple[()]:
    return ()
