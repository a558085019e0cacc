"""Explains how a name resolves for a task, for `skep network why`."""

from __future__ import annotations

import difflib
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import msgspec

from skep.domain.base import SECOND_NS
from skep.domain.messages.control import ServiceView
from skep.domain.messages.endpoints import Diagnosis, NameAnswer, Probe
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service, Task
from skep.domain.spec.service import NetworkUse, ServiceSpec
from skep.explain.text import counted

# Minimum similarity for a "did you mean" suggestion.
CLOSENESS = 0.7
NAMES_SHOWN = 10
UNKNOWN = "unknown"
VIP = "vip"
_TASK_NAME = re.compile(r"(?P<service>.+)\.[0-9]+")


class Tried(msgspec.Struct, frozen=True, kw_only=True):
    """An endpoint that the name resolves to, and the result of connecting to it."""

    task: str
    task_id: str
    node: str
    address: str
    latency_s: float | None
    error: str


class Story(msgspec.Struct, frozen=True, kw_only=True):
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
    endpoints: tuple[Tried, ...]
    why: str
    applied_version: int
    version: int
    """The managers' version."""
    advice: tuple[str, ...] = ()
    sharing: tuple[str, ...] = ()
    """Other services that have the same name."""


@dataclass(frozen=True)
class Scene:
    """The objects needed to explain a lookup. `uses` holds the networks in the task's spec."""

    task: Task
    uses: Sequence[NetworkUse]
    diagnosis: Diagnosis
    answer: NameAnswer
    version: int
    services: Sequence[ServiceView] = ()
    tasks: Sequence[Task] = ()
    nodes: Sequence[Node] = ()


def explain(scene: Scene) -> Story:
    """Explain how the name resolves, and suggest fixes."""
    response = scene.answer
    nodes = {str(node.id): node.name for node in scene.nodes}
    names = {str(task.id): task.name for task in scene.tasks}
    probes = tuple(
        Tried(
            task=names.get(probe.task_id, probe.task_id),
            task_id=probe.task_id,
            node=nodes.get(probe.node_id, probe.node_id),
            address=probe.address,
            latency_s=None if probe.latency_ns is None else probe.latency_ns / SECOND_NS,
            error=probe.error,
        )
        for probe in response.probes
    )
    node_id = scene.diagnosis.node_id
    return Story(
        name=response.name,
        task=scene.task.name,
        node=nodes.get(node_id, node_id),
        plane=scene.diagnosis.plane,
        kind=response.kind,
        network=response.network,
        service=response.service,
        addresses=response.addresses,
        endpoints=probes,
        why=response.why,
        applied_version=scene.diagnosis.applied_version,
        version=scene.version,
        advice=tuple(_unknown(scene) if response.kind == UNKNOWN else _known(scene)),
        sharing=response.sharing,
    )


def lines(story: Story) -> list[str]:
    """Format a resolution as lines of text."""
    source = f"for {story.task} on {story.node} ({story.plane} plane)"
    if story.kind == UNKNOWN:
        detail = f": {story.why}" if story.why else ""
        output = [f"{story.name}, {source}: name not found{detail}"]
    else:
        kind = "virtual IP" if story.kind == VIP else "task addresses"
        network = f" on network {story.network}" if story.network else ""
        names = ", ".join((story.service, *story.sharing))
        owner = f"services {names}" if story.sharing else f"service {names}"
        output = [f"{story.name}, {source}: {kind} of {owner}{network}"]
        output.append(f"  addresses  {', '.join(story.addresses) or 'none'}")
    task_width = max((len(f"{item.task} on {item.node}") for item in story.endpoints), default=0)
    address_width = max((len(item.address) for item in story.endpoints), default=0)
    for index, item in enumerate(story.endpoints):
        label = "endpoints" if index == 0 else ""
        endpoint = f"{item.task} on {item.node}".ljust(task_width)
        output.append(
            f"  {label.ljust(9)}  {endpoint}  {item.address.ljust(address_width)}  {_outcome(item)}"
        )
    if story.kind != UNKNOWN and story.why:
        output.append(f"  reason     {story.why}")
    is_current = story.applied_version >= story.version
    behind = "" if is_current else f", {story.version - story.applied_version} behind the managers"
    output.append(f"  as of      version {story.applied_version}{behind}")
    return [*output, *(f"  -> {item}" for item in story.advice)]


def _outcome(each: Tried) -> str:
    if each.latency_s is not None:
        return f"{each.latency_s * 1000:.1f} ms"
    return f"failed: {each.error}" if each.error else "not probed: the service declares no port"


# -------------------------------------------------------------------------------- advice


def _known(scene: Scene) -> Iterable[str]:
    probes = scene.answer.probes
    if not probes:
        yield f"no tasks are ready to serve: skep service why {scene.answer.service}"
    elif all(probe.latency_ns is None and not probe.error for probe in probes):
        yield (
            "to probe the endpoints, declare a port that the tasks listen on: skep service update "
            f"{scene.answer.service} --expose-add PORT"
        )
    elif all(probe.latency_ns is None for probe in probes):
        yield (
            f"no response from {counted(len(probes), 'endpoint')}; check that the tasks listen on "
            f"this address and port: skep service logs {scene.answer.service}"
        )
    else:
        yield from _failing_nodes(scene, probes)


def _failing_nodes(scene: Scene, probes: Sequence[Probe]) -> Iterable[str]:
    failing = {probe.node_id for probe in probes if probe.latency_ns is None}
    failing -= {probe.node_id for probe in probes if probe.latency_ns is not None}
    names = [node.name for node in scene.nodes if node.id in failing]
    if names:
        yield (
            f"no endpoint on {', '.join(names)} responds; check the node's network: skep network "
            "doctor"
        )


def _unknown(scene: Scene) -> Iterable[str]:
    networks = {use.network for use in scene.uses}
    if not networks:
        yield (
            f"{scene.task.service_name} is not attached to a network, and names resolve only "
            f"within networks: skep service update {scene.task.service_name} --network-add NETWORK"
        )
        return
    query = _plain(scene.answer.name)
    matches = [s for s in _services(scene) if query in _all_names(s.spec)]
    if matches:
        for service in matches:
            yield _elsewhere(scene, service, networks, query)
        return
    names = sorted({name for s in _services(scene) for name in _names_on(s.spec, networks)})
    if similar := difflib.get_close_matches(query, names, 1, CLOSENESS):
        yield f"did you mean {similar[0]}?"
        return
    by_name = {name: s for s in _services(scene) for name in _all_names(s.spec)}
    if similar := difflib.get_close_matches(query, sorted(by_name), 1, CLOSENESS):
        service = by_name[similar[0]]
        yield f"did you mean {similar[0]}? {_elsewhere(scene, service, networks, similar[0])}"
        return
    listing = ", ".join(names[:NAMES_SHOWN]) or "none"
    more = f" and {len(names) - NAMES_SHOWN} more" if len(names) > NAMES_SHOWN else ""
    yield f"names on {_listed(networks)}: {listing}{more}"


def _elsewhere(scene: Scene, service: Service, own: set[str], wanted: str) -> str:
    """Explain why a service that has this name does not resolve from the task's networks."""
    target_networks = [use.network for use in service.spec.task.networks]
    source = scene.task.service_name
    if not target_networks:
        first = min(own)
        return (
            f"service {service.name} is not attached to a network: skep service update "
            f"{service.name} --network-add {first}"
        )
    shared = own.intersection(target_networks)
    if not shared:
        return (
            f"service {service.name} is on {_listed(target_networks)}, but {source} is on "
            f"{_listed(own)}; names resolve only within a network: skep service update {source} "
            f"--network-add {target_networks[0]}"
        )
    if wanted in _names_on(service.spec, own):
        return (
            f"service {service.name} is also on {_listed(shared)}, but its addresses are not "
            f"allocated yet or have not reached this node: skep service why {service.name}; skep "
            "network doctor"
        )
    return (
        f"{wanted} is an alias on another network; on {_listed(shared)}, use the name "
        f"{service.name}"
    )


def _plain(name: str) -> str:
    """Extract the service name from a DNS name such as "tasks.web" or "web.2"."""
    plain = name.rstrip(".").removeprefix("tasks.")
    numbered = _TASK_NAME.fullmatch(plain)
    return numbered["service"] if numbered else plain


def _services(scene: Scene) -> list[Service]:
    return [view.service for view in scene.services]


def _names_on(spec: ServiceSpec, networks: Iterable[str]) -> list[str]:
    uses = [use for use in spec.task.networks if use.network in networks]
    return [spec.name, *(alias for use in uses for alias in use.aliases)] if uses else []


def _all_names(spec: ServiceSpec) -> list[str]:
    return [spec.name, *(alias for use in spec.task.networks for alias in use.aliases)]


def _listed(names: Iterable[str]) -> str:
    return ", ".join(sorted(names))
