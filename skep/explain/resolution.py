"""Explains how a name resolves for a task, for `skep network doctor`."""

from __future__ import annotations

import difflib
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import msgspec

from skep.domain.base import SECOND_NS
from skep.domain.groups import network_owner_of
from skep.domain.messages.control import ServiceView
from skep.domain.messages.endpoints import LEADER_PREFIX, Diagnosis, NameResolution, Probe
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service, Task
from skep.domain.spec.service import NetworkUse, ServiceSpec
from skep.explain.text import join_names, pluralize

# Minimum similarity for a "did you mean" suggestion.
SIMILARITY_CUTOFF = 0.7
NAMES_SHOWN = 10
UNKNOWN = "unknown"
VIP = "vip"
_PREFIX = re.compile(r"^(?:tasks|members|leader)\.")
_TASK_NAME = re.compile(r"(?P<service>.+)\.[0-9]+")


class EndpointProbe(msgspec.Struct, frozen=True, kw_only=True):
    """An endpoint that the name resolves to, and the result of connecting to it."""

    task: str
    task_id: str
    node: str
    address: str
    latency_s: float | None
    error: str


class Resolution(msgspec.Struct, frozen=True, kw_only=True):
    """How a name resolves for a task."""

    name: str
    task: str
    node: str
    plane: str
    kind: str
    """One of "vip", "tasks" or "unknown"."""
    network: str
    service: str
    addresses: tuple[str, ...]
    endpoints: tuple[EndpointProbe, ...]
    reason: str
    applied_version: int
    version: int
    """The managers' version."""
    advice: tuple[str, ...] = ()
    sharing: tuple[str, ...] = ()
    """Other services that have the same name."""


@dataclass(frozen=True)
class ResolutionInput:
    """The objects needed to explain a lookup. `uses` holds the networks in the task's spec."""

    task: Task
    uses: Sequence[NetworkUse]
    diagnosis: Diagnosis
    response: NameResolution
    version: int
    services: Sequence[ServiceView] = ()
    tasks: Sequence[Task] = ()
    nodes: Sequence[Node] = ()


def explain(inputs: ResolutionInput) -> Resolution:
    """Explain how the name resolves, and suggest fixes."""
    response = inputs.response
    nodes = {str(node.id): node.name for node in inputs.nodes}
    names = {str(task.id): task.name for task in inputs.tasks}
    probes = tuple(
        EndpointProbe(
            task=names.get(probe.task_id, probe.task_id),
            task_id=probe.task_id,
            node=nodes.get(probe.node_id, probe.node_id),
            address=probe.address,
            latency_s=None if probe.latency_ns is None else probe.latency_ns / SECOND_NS,
            error=probe.error,
        )
        for probe in response.probes
    )
    node_id = inputs.diagnosis.node_id
    return Resolution(
        name=response.name,
        task=inputs.task.name,
        node=nodes.get(node_id, node_id),
        plane=inputs.diagnosis.plane,
        kind=response.kind,
        network=response.network,
        service=response.service,
        addresses=response.addresses,
        endpoints=probes,
        reason=response.reason,
        applied_version=inputs.diagnosis.applied_version,
        version=inputs.version,
        advice=tuple(
            _unresolved_advice(inputs) if response.kind == UNKNOWN else _resolved_advice(inputs)
        ),
        sharing=response.sharing,
    )


def lines(resolution: Resolution) -> list[str]:
    """Format a resolution as lines of text."""
    source = f"for {resolution.task} on {resolution.node} ({resolution.plane} data plane)"
    if resolution.kind == UNKNOWN:
        detail = f": {resolution.reason}" if resolution.reason else ""
        output = [f"{resolution.name}, {source}: name not found{detail}"]
    else:
        kind = "virtual IP" if resolution.kind == VIP else "task addresses"
        network = f" on network {resolution.network}" if resolution.network else ""
        names = ", ".join((resolution.service, *resolution.sharing))
        owner = f"services {names}" if resolution.sharing else f"service {names}"
        output = [f"{resolution.name}, {source}: {kind} of {owner}{network}"]
        output.append(f"  addresses  {', '.join(resolution.addresses) or 'none'}")
    task_width = max(
        (len(f"{item.task} on {item.node}") for item in resolution.endpoints), default=0
    )
    address_width = max((len(item.address) for item in resolution.endpoints), default=0)
    for index, item in enumerate(resolution.endpoints):
        label = "endpoints" if index == 0 else ""
        endpoint = f"{item.task} on {item.node}".ljust(task_width)
        output.append(
            f"  {label.ljust(9)}  {endpoint}  {item.address.ljust(address_width)}  "
            f"{_probe_result(item)}"
        )
    if resolution.kind != UNKNOWN and resolution.reason:
        output.append(f"  reason     {resolution.reason}")
    is_current = resolution.applied_version >= resolution.version
    behind = (
        ""
        if is_current
        else f", {resolution.version - resolution.applied_version} behind the managers"
    )
    output.append(f"  as of      version {resolution.applied_version}{behind}")
    return [*output, *(f"  -> {item}" for item in resolution.advice)]


def _probe_result(probe: EndpointProbe) -> str:
    if probe.latency_s is not None:
        return f"{probe.latency_s * 1000:.1f} ms"
    return f"failed: {probe.error}" if probe.error else "not probed: the service declares no port"


# -------------------------------------------------------------------------------- advice


def _resolved_advice(inputs: ResolutionInput) -> Iterable[str]:
    probes = inputs.response.probes
    if not probes and inputs.response.name.lower().startswith(LEADER_PREFIX):
        yield _leader_advice(inputs)
    elif not probes:
        yield f"no ready tasks; run 'skep why service/{inputs.response.service}' for details"
    elif all(probe.latency_ns is None and not probe.error for probe in probes):
        yield (
            "to probe the endpoints, declare a port that the tasks listen on: skep service update "
            f"{inputs.response.service} --expose-add PORT"
        )
    elif all(probe.latency_ns is None for probe in probes):
        yield (
            f"no response from {pluralize(len(probes), 'endpoint')}; check that the tasks listen "
            f"on this address and port, or run 'skep service logs {inputs.response.service}' for "
            "details"
        )
    else:
        yield from _failing_nodes(inputs, probes)


def _leader_advice(inputs: ResolutionInput) -> str:
    name = inputs.response.service
    if inputs.response.sharing:
        return f"use the service's full name, such as {LEADER_PREFIX}{name}"
    if any(s.name == name and s.spec.task.run.leader is None for s in _services(inputs)):
        return f"service {name} has no leader check; set x-members.leader in its stack file"
    return f"no single task passes the leader check; run 'skep why service/{name}' for details"


def _failing_nodes(inputs: ResolutionInput, probes: Sequence[Probe]) -> Iterable[str]:
    failing = {probe.node_id for probe in probes if probe.latency_ns is None}
    failing -= {probe.node_id for probe in probes if probe.latency_ns is not None}
    names = [node.name for node in inputs.nodes if node.id in failing]
    if names:
        yield (
            f"no endpoint on {', '.join(names)} responds; run 'skep network doctor' to check the "
            "node's network"
        )


def _unresolved_advice(inputs: ResolutionInput) -> Iterable[str]:
    networks = {use.network for use in inputs.uses}
    if not networks:
        source = _find_network_holder(inputs, inputs.task.service_name)
        yield (
            f"{source} is not attached to a network, and names resolve only within networks; to "
            f"attach it, run: skep service update {source} --network-add NETWORK"
        )
        return
    query = _service_name(inputs.response.name)
    matches = [s for s in _services(inputs) if _is_named(s, query)]
    if matches:
        for service in matches:
            yield _unreachable_advice(inputs, service, networks, query)
        return
    names = sorted({name for s in _services(inputs) for name in _names_on(s.spec, networks)})
    if similar := difflib.get_close_matches(query, names, 1, SIMILARITY_CUTOFF):
        yield f"did you mean {similar[0]}?"
        return
    by_name = {name: s for s in _services(inputs) for name in _all_names(s.spec)}
    if similar := difflib.get_close_matches(query, sorted(by_name), 1, SIMILARITY_CUTOFF):
        service = by_name[similar[0]]
        yield (
            f"did you mean {similar[0]}? "
            f"{_unreachable_advice(inputs, service, networks, similar[0])}"
        )
        return
    yield f"names on {_listed(networks)}: {join_names(names, NAMES_SHOWN) or 'none'}"


def _unreachable_advice(
    inputs: ResolutionInput, service: Service, source_networks: set[str], query: str
) -> str:
    """Explain why an existing service is not resolvable from the task's networks."""
    target_networks = [use.network for use in service.spec.task.networks]
    source = _find_network_holder(inputs, inputs.task.service_name)
    if (holder := _find_network_holder(inputs, service.name)) != service.name:
        return (
            f"service {service.name} uses the network of {holder}, and has no name of its own; "
            f"connect to {holder}, or add {query} to the aliases of {holder}"
        )
    if not target_networks:
        first = min(source_networks)
        return (
            f"service {service.name} is not attached to a network; to attach it, run: skep "
            f"service update {service.name} --network-add {first}"
        )
    shared = source_networks.intersection(target_networks)
    if not shared:
        return (
            f"service {service.name} is on {_listed(target_networks)}, but {source} is on "
            f"{_listed(source_networks)}; names resolve only within a network. To connect them, "
            f"run: skep service update {source} --network-add {target_networks[0]}"
        )
    if query in _names_on(service.spec, source_networks):
        return (
            f"service {service.name} is also on {_listed(shared)}, but its addresses are not "
            f"allocated yet or have not reached this node; run 'skep why service/{service.name}' "
            "or 'skep network doctor' for details"
        )
    return (
        f"{query} is an alias on another network; on {_listed(shared)}, use the name {service.name}"
    )


def _find_network_holder(inputs: ResolutionInput, name: str) -> str:
    """Return the service that has the networks that a service uses."""
    owners = {service.name: network_owner_of(service.spec) for service in _services(inputs)}
    while owner := owners.pop(name, ""):
        name = owner
    return name


def _is_named(service: Service, query: str) -> bool:
    is_short = network_owner_of(service.spec) and service.name.endswith(f"_{query}")
    return bool(is_short) or query in _all_names(service.spec)


def _service_name(name: str) -> str:
    """Extract the service name from a DNS name such as "tasks.web" or "web.2"."""
    plain = _PREFIX.sub("", name.rstrip("."))
    numbered = _TASK_NAME.fullmatch(plain)
    return numbered["service"] if numbered else plain


def _services(inputs: ResolutionInput) -> list[Service]:
    return [view.service for view in inputs.services]


def _names_on(spec: ServiceSpec, networks: Iterable[str]) -> list[str]:
    uses = [use for use in spec.task.networks if use.network in networks]
    return [spec.name, *(alias for use in uses for alias in use.aliases)] if uses else []


def _all_names(spec: ServiceSpec) -> list[str]:
    return [spec.name, *(alias for use in spec.task.networks for alias in use.aliases)]


def _listed(names: Iterable[str]) -> str:
    return ", ".join(sorted(names))
