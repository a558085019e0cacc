"""What the nodes reported about the host paths of a stack that is being deployed."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from skep.domain.base import NodeId, lookup
from skep.domain.hostpaths import find_path_uses
from skep.domain.messages.paths import PATHS_LIMIT, PROBE_ATTRIBUTE, PathStatus
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service
from skep.domain.spec.service import StackSpec
from skep.manager.database.store.core.tables import View

_UNKNOWN = PathStatus()


@dataclass(frozen=True)
class PathSurvey:
    """The result of probing the nodes."""

    statuses: Mapping[NodeId, Mapping[str, PathStatus]] = field(default_factory=dict)
    """The status of each path, for the nodes that responded."""
    is_allowed: bool = True
    """Whether the caller may have nodes probed and paths created."""
    volumes: Mapping[NodeId, Sequence[str]] = field(default_factory=dict)
    """The volumes that nodes have in their engines, out of `volumes_to_probe`."""

    def status(self, node_id: NodeId, path: str) -> PathStatus:
        """Return the status of a path on a node, which is unknown if it was not reported."""
        return self.statuses.get(node_id, {}).get(path, _UNKNOWN)


NO_SURVEY = PathSurvey(is_allowed=False)


def can_probe(node: Node) -> bool:
    """Return whether a node's agent can be probed. It must be configured with Docker."""
    return lookup(node.description.attributes, PROBE_ATTRIBUTE) is not None


def paths_to_probe(view: View, stack: StackSpec) -> tuple[str, ...]:
    """Return the host paths that a stack's services use now or will use after a deploy."""
    running = (view.named(Service, spec.name) for spec in stack.services)
    specs = (*stack.services, *(service.spec for service in running if service is not None))
    paths = (use.path for spec in specs for use in find_path_uses(spec) if not use.is_template)
    return tuple(dict.fromkeys(paths))[:PATHS_LIMIT]
