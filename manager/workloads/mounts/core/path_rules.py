"""Decides where a service can run given one host path, and whether the path may be created.

Tasks go to the nodes that have the path's files. An empty directory is created only if it cannot be
taking the place of data. docs/guides/volumes.md describes the rules for users.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from skep.domain.base import NodeId
from skep.domain.colocation import must_spread
from skep.domain.devices import is_path_missing
from skep.domain.hostpaths import PathUse, can_be_directory
from skep.domain.messages.paths import HostPathState
from skep.domain.rows.nodes import Availability, Node, NodeState
from skep.domain.spec.service import ServiceSpec
from skep.manager.workloads.mounts.core.path_survey import can_probe

_SHOWN_NODES = 3

Nodes = frozenset[NodeId]


@dataclass(frozen=True)
class PathDecision:
    """The outcome for one path of one service."""

    nodes: Nodes = frozenset()
    """The nodes that new slots are restricted to. If empty, there is no restriction."""
    may_create: bool = False
    note: str = ""
    is_warning: bool = False
    """Whether `note` describes a risk to the service's data."""
    problem: str = ""
    """Why the service cannot run, and the remedy."""
    is_uncertain: bool = False
    """Whether the outcome depends on nodes that did not respond."""


@dataclass(frozen=True)
class PathFacts:
    """Everything that is known about one path of one service."""

    spec: ServiceSpec
    use: PathUse
    cluster: Mapping[NodeId, Node]
    states: Mapping[NodeId, HostPathState]
    """The path's state on every node in the cluster."""
    eligible: Nodes
    """The nodes that meet the service's constraints."""
    pinned: Nodes = frozenset()
    """The nodes that have data of the service, or of the services that it is colocated with."""
    is_creation_requested: bool = False
    has_writer: bool = False
    """Whether any service in the stack writes to the path, to its parent or to a subdirectory."""
    has_copies: bool = False
    """Whether several nodes have files at the path that are not on the same file system."""
    home: Nodes = frozenset()
    """For a project directory that is used in place, the nodes that it is on."""

    def where(self, *states: HostPathState) -> Nodes:
        """Return the eligible nodes on which the path has one of these states."""
        return frozenset(node for node in self.eligible if self.states[node] in states)

    @property
    def required(self) -> Nodes:
        """The nodes that must all have the path, because tasks will run on each of them."""
        if self.spec.mode.is_counted:
            return self.pinned & self.eligible
        return frozenset(node for node in self.eligible if not self.is_drained(node))

    @property
    def is_per_node(self) -> bool:
        """Whether each node is meant to have separate data."""
        is_movable = self.use.mount is not None and self.use.mount.is_movable
        return self.use.is_writable and (must_spread(self.spec) or is_movable)

    @property
    def can_create(self) -> bool:
        """Whether the stack requests a directory, and one can stand in for the path."""
        return self.is_creation_requested and can_be_directory(self.use.path)

    def select_needed(self, nodes: Nodes) -> Nodes:
        """Return the nodes among `nodes` that the service cannot avoid by using another node."""
        if self.required or self.home:
            return nodes & (self.required or self.home)
        has_alternative = self.where(HostPathState.CONTENT) - nodes and not self.is_per_node
        return frozenset() if has_alternative else nodes

    def is_drained(self, node_id: NodeId) -> bool:
        """Return whether a node is being drained."""
        return self.cluster[node_id].availability is Availability.DRAIN

    def names(self, nodes: Iterable[NodeId]) -> str:
        """Return a list of nodes for a message, such as "nodes n1, n2"."""
        names = sorted(self.cluster[node].name for node in nodes)
        shown = ", ".join(names[:_SHOWN_NODES]) + (", ..." if len(names) > _SHOWN_NODES else "")
        return f"node{'s' if len(names) > 1 else ''} {shown}"


def decide(facts: PathFacts) -> PathDecision:
    """Return the decision for a path."""
    path, required = facts.use.path, facts.required
    if not any(can_probe(facts.cluster[node]) for node in required or facts.eligible):
        return PathDecision(is_uncertain=True)
    if vanished := facts.select_needed(facts.where(HostPathState.VANISHED)):
        return PathDecision(
            problem=f"{path} has disappeared from {facts.names(vanished)}; mount or restore it, "
            "or, to start without its data, create the directory there"
        )
    if facts.home:
        return _use_in_place(facts)
    if facts.is_per_node and facts.can_create:
        missing = facts.where(HostPathState.MISSING)
        note = f"{path} will be created as needed on {facts.names(missing)}" if missing else ""
        return PathDecision(may_create=True, note=note)
    return _check_required(facts) if required else _choose_nodes(facts)


def _use_in_place(facts: PathFacts) -> PathDecision:
    path, home = facts.use.path, facts.names(facts.home)
    if elsewhere := facts.required - facts.home:
        reason = f"the service must also run on {facts.names(elsewhere)}"
    elif not facts.home & facts.eligible:
        reason = "the service's constraints exclude it"
    elif must_spread(facts.spec) and facts.eligible - facts.home:
        reason = "the service's replicas must run on several nodes"
    else:
        is_missing = bool(facts.where(HostPathState.MISSING) & facts.home)
        if is_missing and not (facts.has_writer and can_be_directory(path)):
            return _missing(facts, home)
        note = f"{path} is used in place, so the service runs on {home}"
        return PathDecision(facts.home, may_create=is_missing, note=note)
    return PathDecision(
        problem=f"{path} is used in place on {home}, but {reason}; constrain the service to that "
        "node, use a volume, or add ':ro' if tasks only read the files"
    )


def _check_required(facts: PathFacts) -> PathDecision:
    """Decide for a service whose nodes are already determined."""
    path, content = facts.use.path, facts.where(HostPathState.CONTENT)
    missing = facts.where(HostPathState.MISSING) & facts.required
    if not missing:
        nodes = _best_nodes(facts) | facts.required
        is_restricted = facts.spec.mode.is_counted and nodes != facts.eligible
        return PathDecision(
            nodes if is_restricted else frozenset(),
            is_uncertain=bool(facts.where(HostPathState.UNKNOWN) & facts.required),
        )
    if facts.can_create and not (content and facts.use.is_data):
        return _create(facts, facts.names(missing))
    if not facts.where(HostPathState.CONTENT, HostPathState.EMPTY):
        return _missing(facts, facts.names(missing))
    if not facts.spec.mode.is_counted and _is_known_absent(facts, missing):
        return PathDecision(note=f"runs on {facts.names(_best_nodes(facts))}, where {path} exists")
    reason, remedy = "this global service runs", "constrain the service to the nodes that have it"
    if facts.spec.mode.is_counted:
        reason, remedy = "other storage pins the service", "move that storage"
    return PathDecision(
        problem=f"{path} exists on {facts.names(_best_nodes(facts))} but not on "
        f"{facts.names(missing)}, where {reason}; provide it there, or {remedy}"
    )


def _is_known_absent(facts: PathFacts, nodes: Nodes) -> bool:
    """Return whether these nodes report that they lack a device, and so get no task for it."""
    inventories = (facts.cluster[node].description.inventory for node in nodes)
    is_device = facts.use.mount is None
    return is_device and all(is_path_missing(item, facts.use.path) for item in inventories)


def _choose_nodes(facts: PathFacts) -> PathDecision:
    """Decide for a service that may still run on any eligible node."""
    path, best, unknown = facts.use.path, _best_nodes(facts), facts.where(HostPathState.UNKNOWN)
    if best and all(map(facts.is_drained, best)):
        return PathDecision(
            problem=f"{path} exists only on drained {facts.names(best)}; set its availability to "
            "active, or copy the files to another node"
        )
    if best:
        # A node that did not respond may be missing the path, or may have an empty directory.
        is_restricted = best | unknown != facts.eligible
        is_restricted |= bool(unknown) and facts.use.is_writable
        note = f"runs on {facts.names(best)}, where {path} exists" if is_restricted else ""
        has_copies = facts.has_copies and len(facts.where(HostPathState.CONTENT)) > 1
        warning = ""
        if has_copies and facts.use.is_writable and not facts.is_per_node:
            warning = (
                f"{path} has separate files on {facts.names(best)}, and any of them may "
                "be used; add a placement constraint to choose"
            )
        elif unknown and facts.use.is_writable and not facts.where(HostPathState.CONTENT):
            warning = (
                f"runs on {facts.names(best)}, where {path} is empty; it may have files "
                f"on {facts.names(unknown)}, which did not report"
            )
        nodes = best if is_restricted else frozenset()
        return PathDecision(nodes, note=warning or note, is_warning=bool(warning))
    if unknown and (facts.use.is_data or unknown == facts.eligible):
        return _unreachable(facts, unknown)
    if facts.can_create:
        return _create(facts, "the node that runs the task")
    return _missing(facts, "any node that can run the service")


def _best_nodes(facts: PathFacts) -> Nodes:
    """Return the nodes that have the path, preferring files over an empty directory."""
    existing = facts.where(HostPathState.CONTENT, HostPathState.EMPTY)
    return existing if facts.is_per_node else facts.where(HostPathState.CONTENT) or existing


def _create(facts: PathFacts, where: str) -> PathDecision:
    path = facts.use.path
    note = f"{path} will be created on {where}"
    elsewhere = [node for node, state in facts.states.items() if state is HostPathState.CONTENT]
    warning = ""
    if elsewhere and facts.use.is_data:
        warning = (
            f"{note}, without the files on {facts.names(elsewhere)}, where the service cannot run"
        )
    elif not facts.has_writer:
        warning = f"{note}, so the service will see an empty directory"
    return PathDecision(may_create=True, note=warning or note, is_warning=bool(warning))


def _missing(facts: PathFacts, where: str) -> PathDecision:
    use = facts.use
    if use.mount is None:
        subject, remedy = f"device {use.path}", "attach it, or remove it from 'devices'"
    elif not use.is_bind:
        subject, remedy = f"{use.path}, the device of volume {use.mount.source},", "create it"
    elif can_be_directory(use.path):
        subject, remedy = use.path, "create it, or set 'bind.create_host_path: true' on the mount"
    else:
        subject = use.path
        remedy = "a directory cannot take its place, so provide it or remove the mount"
    return PathDecision(problem=f"{subject} does not exist on {where}; {remedy}")


def _unreachable(facts: PathFacts, unknown: Nodes) -> PathDecision:
    node = min((facts.cluster[node] for node in unknown), key=lambda node: node.name)
    if node.state is NodeState.DOWN:
        reason, remedy = "is down", "restart or drain that node"
    elif can_probe(node):
        reason, remedy = "did not report its state in time", "try again"
    else:
        reason, remedy = "runs without a container engine", "enable one there"
    return PathDecision(
        problem=f"{facts.use.path} may be on node {node.name}, which {reason}; {remedy}, create "
        "the path on another node, or exclude the node with a placement constraint",
        is_uncertain=True,
    )
