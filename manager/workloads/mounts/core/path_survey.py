"""What the nodes reported about the host paths and volumes that a request uses."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from skep.domain.base import NodeId, ServiceId, TaskId, lookup
from skep.domain.devices import DeviceNeeds, list_needs
from skep.domain.hostpaths import find_path_uses
from skep.domain.messages.paths import PATHS_LIMIT, PROBE_ATTRIBUTE, FileComparison, PathStatus
from skep.domain.rows.copies import LocalCopy
from skep.domain.rows.nodes import Availability, Node, NodeState
from skep.domain.rows.objects import Service, Task
from skep.domain.spec.service import ServiceSpec, StackSpec
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.scheduler.core.filters import incompatibility
from skep.manager.orchestration.scheduler.core.task_requirements import TaskRequirements
from skep.manager.workloads.mounts.core.stored_content import Digests, PartIds

_UNKNOWN = PathStatus()
_ANY_TASK = Task(id=TaskId(""), service_id=ServiceId(""), service_name="", revision=0, slot=0)


@dataclass(frozen=True)
class PathSurvey:
    """The result of probing the nodes."""

    statuses: Mapping[NodeId, Mapping[str, PathStatus]] = field(default_factory=dict)
    """The status of each path, for the nodes that responded."""
    is_allowed: bool = True
    """Whether the caller may have nodes probed and paths created."""
    volume_names: Sequence[str] = ()
    """The volumes that the nodes were asked for."""
    volumes: Mapping[tuple[NodeId, str], Sequence[LocalCopy]] = field(default_factory=dict)
    """The copies of these volumes, for each node and engine that responded."""
    bundles: Mapping[PartIds, Digests | None] = field(default_factory=dict)
    """The stored bundles that have been verified, so that the transaction need not unpack them."""
    comparisons: Mapping[tuple[NodeId, str, str], FileComparison] = field(default_factory=dict)
    """The project files, by node, volume and project path, for the nodes that responded."""

    def status(self, node_id: NodeId, path: str) -> PathStatus:
        """Return the status of a path on a node, which is unknown if it was not reported."""
        return self.statuses.get(node_id, {}).get(path, _UNKNOWN)


NO_SURVEY = PathSurvey(is_allowed=False)


def can_probe(node: Node) -> bool:
    """Return whether a node's agent can be probed for paths. It must be configured with Docker."""
    return lookup(node.description.attributes, PROBE_ATTRIBUTE) is not None


def is_given_up(node: Node) -> bool:
    """Return whether a node is down and drained, which declares that its files are not needed."""
    return node.state is NodeState.DOWN and node.availability is Availability.DRAIN


def eligible_nodes(nodes: tuple[Node, ...], specs: tuple[ServiceSpec, ...]) -> frozenset[NodeId]:
    """Return the nodes that could run all of these services, now or once they are available."""
    # Paths are left out, because the caller is about to decide on them.
    needs = [DeviceNeeds(list_needs(spec.task.run.container)) for spec in specs]
    requirements = [
        TaskRequirements(_ANY_TASK, spec.task, devices=devices)
        for spec, devices in zip(specs, needs, strict=True)
    ]
    return frozenset(
        node.id
        for node in nodes
        if node.runs_tasks
        and not is_given_up(node)
        and all(incompatibility(node, required) is None for required in requirements)
    )


def paths_to_probe(view: View, stack: StackSpec) -> tuple[str, ...]:
    """Return the host paths that a stack's services use now or will use after a deploy."""
    running = (view.named(Service, spec.name) for spec in stack.services)
    specs = (*stack.services, *(service.spec for service in running if service is not None))
    paths = (use.path for spec in specs for use in find_path_uses(spec) if not use.is_template)
    return tuple(dict.fromkeys(paths))[:PATHS_LIMIT]
