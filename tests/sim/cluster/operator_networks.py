"""The operator's network actions, and the checks on their final state."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from random import Random
from typing import Any

from skep.client.calls import Caller
from skep.client.errors import FailedPrecondition
from skep.domain.base import replace
from skep.domain.messages.control import CreateNetworkRequest, RemoveRequest, RemoveResponse
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Network, Task
from skep.domain.spec.service import EndpointMode, NetworkSpec, NetworkUse, PortMode, ServiceSpec
from skep.manager.database.store.core.tables import Tables

NETWORKS_LIMIT = 3
# Small, so that addresses are reused within a run, but large enough for all services plus their
# terminating tasks.
SUBNETS = ("10.7.0.0/26", "10.7.0.0/26", "")
STACK_NETWORK = NetworkSpec(name="stack_net")

Insist = Callable[[Caller, str, Any, Any], Awaitable[Any]]


class Networks:
    """Manages the operator's networks. `wanted` holds the acknowledged specs."""

    def __init__(self, rng: Random, insist: Insist) -> None:
        self.wanted: dict[str, NetworkSpec] = {}
        self._rng = rng
        self._call_until_definite = insist
        self._serial = 0

    def is_due(self) -> bool:
        """Return whether the next action is a network action."""
        return self._rng.random() < 0.12

    async def act(self, caller: Caller) -> None:
        """Create or remove a network."""
        removable = sorted(self.wanted.keys() - {STACK_NETWORK.name})
        if len(removable) < NETWORKS_LIMIT and self._rng.random() < 0.7:
            self._serial += 1
            subnet = self._rng.choice(SUBNETS)
            spec = NetworkSpec(name=f"n{self._serial}", subnet=subnet)
            request = CreateNetworkRequest(request_id=caller.ids.new_id(), spec=spec)
            await self._call_until_definite(caller, "CreateNetwork", request, Network)
            self.wanted[spec.name] = spec
        elif removable:
            await self.remove(caller, self._rng.choice(removable))

    async def remove(self, caller: Caller, name: str) -> None:
        """Remove a network, unless a service uses it."""
        request = RemoveRequest(request_id=caller.ids.new_id(), ref=name)
        try:
            await self._call_until_definite(caller, "RemoveNetwork", request, RemoveResponse)
        except FailedPrecondition:
            return
        del self.wanted[name]

    def put_on(self, spec: ServiceSpec) -> ServiceSpec:
        """Return the spec attached to up to two of the existing networks."""
        names = sorted(self.wanted)
        if not spec.name.startswith("stack_"):
            # The stack's network is removed with the stack.
            names = [name for name in names if name != STACK_NETWORK.name]
        chosen: list[str] = []
        for name in self._rng.sample(names, min(len(names), self._rng.choice((0, 1, 1, 2)))):
            subnets = [self.wanted[other].subnet for other in chosen]
            # A task cannot join two networks with overlapping subnets.
            if not self.wanted[name].subnet or self.wanted[name].subnet not in subnets:
                chosen.append(name)
        uses = tuple(NetworkUse(network=name, aliases=("also",)) for name in chosen)
        mode = self._rng.choice((EndpointMode.VIP, EndpointMode.VIP, EndpointMode.DNSRR))
        if any(port.mode is PortMode.INGRESS for port in spec.ports):
            # An ingress port routes to a virtual IP, so other endpoint modes are rejected.
            mode = EndpointMode.VIP
        return replace(spec, task=replace(spec.task, networks=uses), endpoint_mode=mode)

    def changed(self, spec: ServiceSpec) -> ServiceSpec:
        """Return the spec, occasionally attached to different networks."""
        return self.put_on(spec) if self._rng.random() < 0.1 else spec

    def has_all(self, spec: ServiceSpec) -> bool:
        """Return whether all networks of a possibly outdated spec still exist."""
        return all(use.network in self.wanted for use in spec.task.networks)


def list_network_problems(
    networks: Networks, tables: Tables, is_foreign: Callable[[str], bool]
) -> list[str]:
    """Describe how the stored networks differ from the acknowledged networks."""
    problems = []
    own = (row for row in tables.all(Network) if row.is_ingress or not is_foreign(row.name))
    rows = {row.name: row for row in own}
    if rows.keys() != networks.wanted.keys() | {"ingress"}:
        problems.append(
            f"networks are {sorted(rows)}, expected {sorted(networks.wanted)} and ingress"
        )
    problems += [
        f"network {row.name} is not allocated: {row.message}"
        for row in rows.values()
        if not row.vni
    ]
    for name, spec in networks.wanted.items():
        if name in rows and rows[name].spec != spec:
            problems.append(f"network {name} does not match its acknowledged spec")
    for node in tables.all(Node):
        if node.description.has_netproxy and not node.ingress_address:
            problems.append(f"node {node.name} has no address on the ingress network")
    return problems


def leftovers(tables: Tables) -> list[str]:
    """Return the objects that remain after all services and networks were removed."""
    names = [row.name for row in tables.all(Network) if not row.is_ingress]
    tasks = [task.name for task in tables.all(Task) if task.attachments]
    return [f"network {name}" for name in names] + [f"task {name}" for name in tasks]
