"""Checks the host paths and devices of a stack against the nodes, as part of a deploy.

Tasks go to the nodes that have a path's files. An empty directory is created only if it cannot be
taking the place of data. docs/guides/volumes.md describes the rules for users.

The outcome is stored in `Stack.host_paths` rather than in the specs, so it never replaces a task.
The scheduler reads the nodes from it, and workers read which paths they may create.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass

from skep.domain.base import NodeId, lookup, replace
from skep.domain.colocation import must_spread, placed_with
from skep.domain.devices import is_path_missing
from skep.domain.filesystems import is_network_path
from skep.domain.hostpaths import PathUse, can_be_directory, find_path_uses, uses_subpath
from skep.domain.messages.control import DeployStackRequest
from skep.domain.messages.paths import HostPathState, PathProblem
from skep.domain.options.option import with_value
from skep.domain.project import display
from skep.domain.rows.nodes import BOOT_ATTRIBUTE, Availability, Node, NodeState, has_engine
from skep.domain.rows.objects import Service, Task, Volume
from skep.domain.rows.stacks import HostPath, Stack
from skep.domain.spec.service import DOCKER, ServiceSpec
from skep.domain.storage import (
    are_nested,
    list_pinning_storage,
    normalize_path,
)
from skep.explain.text import printable
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core import rejections
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration import ledger
from skep.manager.orchestration.services.revisions import needs_new_tasks
from skep.manager.orchestration.stops import stop_task
from skep.manager.workloads.mounts.core.path_survey import (
    PathSurvey,
    can_probe,
    eligible_nodes,
    paths_to_probe,
)
from skep.manager.workloads.mounts.core.project_mounts import find_undecided

# The stack's row must fit into a command. A shortened list still names only suitable nodes.
NODE_IDS_LIMIT = 8192

_SHOWN_NODES = 3

Nodes = frozenset[NodeId]


class HostPathChecker:
    """Checks one deploy. Create it before the services are written, and call `apply` afterward.

    Attributes:
        in_place: The new project paths that stay bind mounts, with their nodes.
        accepted: Descriptions of the paths that tasks no longer wait for after `apply`. The deploy
            must be rejected unless the user has confirmed them.
    """

    def __init__(self, tx: Transaction, request: DeployStackRequest, survey: PathSurvey) -> None:
        self._tx = tx
        self._survey = survey
        self._is_rollback = request.rollback
        self.in_place = _find_in_place(tx, request, survey)
        self.accepted: list[str] = []
        self._copies = describe_copies(tx, request, survey)
        self._requested = {normalize_path(path) for path in request.spec.created_paths}
        self._probed = set(paths_to_probe(tx, request.spec) if survey.is_allowed else ())
        services = (tx.named(Service, spec.name) for spec in request.spec.services)
        self._before = {service.name: service.spec for service in services if service is not None}

    def apply(self, stack: Stack) -> tuple[str, ...]:
        """Store the outcome in the stack's row, and return notes for the user.

        Raises:
            CallError: A new or changed service cannot run because of a path.
        """
        uses = {spec.name: find_path_uses(spec) for spec in stack.spec.services}
        rows = {(row.service, row.path): row for row in stack.host_paths}
        rows = {key: row for key, row in rows.items() if self._is_needed(row, uses)}
        notes = [*self._copies, *self._check_subpaths(stack)]
        count = sum(map(len, uses.values())) if self._survey.is_allowed else 0
        for index, spec in enumerate(stack.spec.services if count else ()):
            for facts in self._read_facts(stack, spec, uses):
                notes += self._check_use(facts, index, rows)
        limit = max(NODE_IDS_LIMIT // max(count, 1), 1)
        host_paths = tuple(replace(row, nodes=row.nodes[:limit]) for _, row in sorted(rows.items()))
        if host_paths != stack.host_paths:
            stack = replace(stack, host_paths=host_paths)
            self._tx.update(stack)
        if count:
            notes += self._check_common_nodes(stack, uses)
        return tuple(notes)

    def _check_use(
        self, facts: _Facts, index: int, rows: dict[tuple[str, str], HostPath]
    ) -> list[str]:
        """Update the row of one path of one service, and return its notes."""
        spec, path = facts.spec, facts.use.path
        earlier, problems = rows.get((spec.name, path)), self._find_problems(facts)
        # Tasks stay away from the nodes with a problem, except those that this deploy accepts.
        occupied = {task.node_id for task in self._list_tasks(spec.name)}
        needed = facts.select_needed(frozenset(problems)) | occupied
        accepted = {} if self._is_rollback else {n: p for n, p in problems.items() if n in needed}
        avoided = dict.fromkeys(problems.keys() - accepted, HostPathState.VANISHED)
        facts = dataclasses.replace(facts, states={**facts.states, **avoided})
        decision = self._decide(facts, earlier)
        if decision.problem:
            return [self._report(spec, index, decision.problem)]
        if decision.is_uncertain and not accepted:
            return []
        for node_id, problem in accepted.items():
            self._accept(facts, node_id, problem, earlier)
        rows[spec.name, path] = HostPath(
            service=spec.name,
            path=path,
            nodes=tuple(sorted(decision.nodes)),
            may_create=decision.may_create,
            is_in_place=bool(facts.home),
            accepted_ids=tuple(problem.id for problem in accepted.values()),
        )
        level = "warning" if decision.is_warning else "note"
        return [f"{level}: {spec.name}: {decision.note}"] if decision.note else []

    def _find_problems(self, facts: _Facts) -> dict[NodeId, PathProblem]:
        nodes = sorted(facts.eligible) if facts.use.is_awaited else ()
        statuses = {node: self._survey.status(node, facts.use.path) for node in nodes}
        return {node: status.problem for node, status in statuses.items() if status.problem}

    def _accept(
        self, facts: _Facts, node_id: NodeId, problem: PathProblem, earlier: HostPath | None
    ) -> None:
        """Let a service use a path as a node has it now, and replace its tasks there."""
        name, path = facts.spec.name, facts.use.path
        volume = self._tx.named(Volume, path)
        if volume and (changed := ledger.accept_path(volume, node_id)) != volume:
            self._tx.update(changed)
        elif earlier is not None and problem.id in earlier.accepted_ids:
            return  # No task has started since it was confirmed.
        for task in self._list_tasks(name):
            if task.node_id == node_id:
                stop_task(self._tx, task, f"a change to {path} was accepted")
        self.accepted.append(
            f"{name} will use {path} as it is on {facts.names((node_id,))}, although "
            f"{printable(problem.reason)}; if its files are elsewhere, mount or "
            "restore them first"
        )

    def _list_tasks(self, name: str) -> list[Task]:
        service = self._tx.named(Service, name)
        tasks = () if service is None else self._tx.tasks_of_service(service.id)
        return [task for task in tasks if task.is_wanted and not task.is_terminal]

    def _check_subpaths(self, stack: Stack) -> Iterator[str]:
        """Check that services that mount a subpath have a node with a suitable engine."""
        for index, spec in enumerate(stack.spec.services):
            if not uses_subpath(spec.task):
                continue
            nodes, plain = tuple(self._tx.all(Node)), with_value(spec, "task.run.mounts", ())
            if eligible_nodes(nodes, (plain,)) and not eligible_nodes(nodes, (spec,)):
                problem = (
                    "'volume.subpath' requires Docker 26 or Podman 6, which no node that can run "
                    "the service has; upgrade an engine, or use a separate volume"
                )
                yield self._report(spec, index, problem)

    def _is_needed(self, row: HostPath, uses: Mapping[str, list[PathUse]]) -> bool:
        """Return whether a path is in a new spec, or in one that a rollback could restore."""
        if any(use.path == row.path for use in uses.get(row.service, ())):
            return True
        service = self._tx.named(Service, row.service)
        revisions = () if service is None else self._tx.revisions_of(service.id)
        return any(_uses_path(revision.spec, row.path) for revision in revisions)

    def _decide(self, facts: _Facts, earlier: HostPath | None) -> _Decision:
        use, old = facts.use, self._before.get(facts.spec.name)
        was_used = old is not None and _uses_path(old, use.path)
        if self._is_rollback and earlier is not None and earlier.may_create:
            # A rollback does not specify which paths to create.
            return _Decision(is_uncertain=True)
        if use.is_template:
            may_create = facts.is_creation_requested and can_be_directory(use.path)
            return _Decision(may_create=may_create, is_uncertain=not may_create)
        if use.path not in self._probed or not facts.eligible:
            return _Decision(is_uncertain=True)
        decision = _apply_rules(facts)
        if decision.is_uncertain and was_used:
            return _Decision(is_uncertain=True)
        if decision.nodes and earlier is not None and not facts.home:
            unknown = facts.where(HostPathState.UNKNOWN).intersection(earlier.nodes)
            return dataclasses.replace(decision, nodes=decision.nodes | unknown)
        return decision

    def _report(self, spec: ServiceSpec, index: int, problem: str) -> str:
        """Reject a problem, or return a warning if the deploy leaves the service's tasks alone."""
        old, service = self._before.get(spec.name), self._tx.named(Service, spec.name)
        is_changed = service is not None and (
            old is None
            or needs_new_tasks(old, service.spec)
            or old.task.placement != service.spec.task.placement
        )
        if is_changed and not self._is_rollback:
            field = f"spec.services[{index}]"
            rejections.reject(self._tx, failed_precondition(f"{field}: {problem}", field))
        return f"warning: {spec.name}: {problem}"

    def _read_facts(
        self, stack: Stack, spec: ServiceSpec, uses: Mapping[str, list[PathUse]]
    ) -> Iterator[_Facts]:
        if not uses[spec.name]:
            return
        cluster = {node.id: node for node in self._tx.all(Node)}
        nodes = tuple(cluster.values())
        group = (spec, *placed_with(spec, stack.spec.services, nodes))
        eligible = eligible_nodes(nodes, group) or eligible_nodes(nodes, (spec,))
        pinned = self._pinned_nodes(group)
        written = {use.path for others in uses.values() for use in others if use.is_writable}
        for use in uses[spec.name]:
            statuses = {node: self._survey.status(node, use.path) for node in cluster}
            states = {node: status.state for node, status in statuses.items()}
            copies = {s.identity for s in statuses.values() if s.state is HostPathState.CONTENT}
            is_requested = use.path in self._requested or (
                use.mount is not None and use.mount.creates_host_path
            )
            yield _Facts(
                spec,
                use,
                cluster,
                states,
                eligible,
                pinned,
                is_creation_requested=is_requested and use.is_bind and stack.preview is None,
                has_writer=any(are_nested(use.path, path) for path in written),
                has_copies=len(copies) > 1 and not is_network_path(nodes, use.path),
                home=frozenset(self._find_home(stack, use) & cluster.keys()),
            )

    def _find_home(self, stack: Stack, use: PathUse) -> set[NodeId]:
        """Return the nodes on which a path or its ancestor is used in place."""
        if use.mount is None or use.mount.project is None:
            return set()
        earlier = ((row.path, row.nodes) for row in stack.host_paths if row.is_in_place)
        for path, nodes in (*earlier, *self.in_place.items()):
            if f"{use.path}/".startswith(f"{normalize_path(path)}/"):
                return set(nodes)
        return set()

    def _pinned_nodes(self, group: tuple[ServiceSpec, ...]) -> Nodes:
        """Return the nodes on which these services already have local data."""
        local = {spec.name: list_pinning_storage(spec) for spec in group}
        return frozenset(
            place.node_id
            for volume in self._tx.all(Volume)
            for place in volume.ledger.bound
            if place.node_id
            and place.service_name in local
            and not place.is_network
            and (
                volume.anonymous is not None
                or any(storage.may_reach(volume.name) for storage in local[place.service_name])
            )
        )

    def _check_common_nodes(self, stack: Stack, uses: Mapping[str, list[PathUse]]) -> Iterator[str]:
        """Check that some node has all the paths of a service and of its colocated services."""
        restricted = [row for row in stack.host_paths if row.nodes]
        nodes = tuple(self._tx.all(Node))
        names = {node.id: node.name for node in nodes}
        for index, spec in enumerate(stack.spec.services if len(restricted) > 1 else ()):
            group = (spec, *placed_with(spec, stack.spec.services, nodes))
            needed = {(peer.name, use.path) for peer in group for use in uses[peer.name]}
            rows = [row for row in restricted if (row.service, row.path) in needed]
            if rows and not frozenset(rows[0].nodes).intersection(*(row.nodes for row in rows)):
                places = ", ".join(
                    dict.fromkeys(f"{row.path} is on {names.get(row.nodes[0])}" for row in rows)
                )
                problem = (
                    "no node has all the paths of the service and the services that share its "
                    f"storage or namespaces ({places}); move the files to one node"
                )
                yield self._report(spec, index, problem)


def _uses_path(spec: ServiceSpec, path: str) -> bool:
    return any(use.path == path for use in find_path_uses(spec))


def _find_in_place(
    view: View, request: DeployStackRequest, survey: PathSurvey
) -> dict[str, frozenset[NodeId]]:
    """Return the new project paths to use in place, with the nodes that they are on.

    This is the case when a user deploys from the server on which Compose ran the application. A
    path counts only if the client and the node see the same file, not merely the same name.

    Read-only content is shipped if possible, so that its service can run on any node. Previews
    never use a path in place, because they must not write to the data of another stack.

    Raises:
        CallError: The client runs on a node that did not respond, so a copy of live data might be
            deployed.
    """
    if not survey.is_allowed or request.preview is not None or request.lifetime_ns is not None:
        return {}
    local_paths = {local.path: local for local in request.spec.local_paths}
    homes = {}
    for mount in find_undecided(view, request.spec):
        local = None if mount.project is None else local_paths.get(mount.project.path)
        if local is None or not local.identity or (mount.is_read_only and not local.problem):
            continue
        nodes = [node for node in view.all(Node) if has_engine(node, DOCKER)]
        statuses = {node.id: survey.status(node.id, normalize_path(mount.source)) for node in nodes}
        same = {
            id_: status for id_, status in statuses.items() if status.identity == local.identity
        }
        if any(status.state is HostPathState.CONTENT for status in same.values()):
            homes[mount.source] = frozenset(same)
        for node in () if same else nodes:
            boot_id = lookup(node.description.attributes, BOOT_ATTRIBUTE)
            is_client = boot_id == local.identity.partition(":")[0]
            if is_client and statuses[node.id].state is HostPathState.UNKNOWN:
                raise failed_precondition(
                    f"{display(local.path)} may hold data on node {node.name}, which did not "
                    "report on it; make sure that the node is ready, and try again"
                )
    return homes


def describe_copies(view: View, request: DeployStackRequest, survey: PathSurvey) -> list[str]:
    """Return a warning for each path that is copied only because the caller is not an admin.

    This relies on the client's own description of its files, so it reveals nothing about a node's.
    """
    if survey.is_allowed or request.preview is not None or request.lifetime_ns is not None:
        return []
    mounts = find_undecided(view, request.spec)
    written = {mount.project.path for mount in mounts if mount.project and not mount.is_read_only}
    nodes = view.all(Node) if written else ()
    boot_ids = {lookup(node.description.attributes, BOOT_ATTRIBUTE) for node in nodes}
    return [
        f"warning: {display(local.path)} is copied to a volume, because only admins can use a "
        "directory on a node in place; later changes to either copy do not affect the other"
        for local in request.spec.local_paths
        if local.path in written and local.identity and local.identity.partition(":")[0] in boot_ids
    ]


@dataclass(frozen=True)
class _Decision:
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
class _Facts:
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


def _apply_rules(facts: _Facts) -> _Decision:
    """Return the decision for a path."""
    path, required = facts.use.path, facts.required
    if not any(can_probe(facts.cluster[node]) for node in required or facts.eligible):
        return _Decision(is_uncertain=True)
    if vanished := facts.select_needed(facts.where(HostPathState.VANISHED)):
        return _Decision(
            problem=f"{path} has disappeared from {facts.names(vanished)}; mount or restore it, "
            "or, to start without its data, create the directory there"
        )
    if facts.home:
        return _use_in_place(facts)
    if facts.is_per_node and facts.can_create:
        missing = facts.where(HostPathState.MISSING)
        note = f"{path} will be created as needed on {facts.names(missing)}" if missing else ""
        return _Decision(may_create=True, note=note)
    return _check_required(facts) if required else _choose_nodes(facts)


def _use_in_place(facts: _Facts) -> _Decision:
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
        return _Decision(facts.home, may_create=is_missing, note=note)
    return _Decision(
        problem=f"{path} is used in place on {home}, but {reason}; constrain the service to that "
        "node, use a volume, or add ':ro' if tasks only read the files"
    )


def _check_required(facts: _Facts) -> _Decision:
    """Decide for a service whose nodes are already determined."""
    path, content = facts.use.path, facts.where(HostPathState.CONTENT)
    missing = facts.where(HostPathState.MISSING) & facts.required
    if not missing:
        nodes = _best_nodes(facts) | facts.required
        is_restricted = facts.spec.mode.is_counted and nodes != facts.eligible
        return _Decision(
            nodes if is_restricted else frozenset(),
            is_uncertain=bool(facts.where(HostPathState.UNKNOWN) & facts.required),
        )
    if facts.can_create and not (content and facts.use.is_data):
        return _create(facts, facts.names(missing))
    if not facts.where(HostPathState.CONTENT, HostPathState.EMPTY):
        return _missing(facts, facts.names(missing))
    if not facts.spec.mode.is_counted and _is_known_absent(facts, missing):
        return _Decision(note=f"runs on {facts.names(_best_nodes(facts))}, where {path} exists")
    reason, remedy = "this global service runs", "constrain the service to the nodes that have it"
    if facts.spec.mode.is_counted:
        reason, remedy = "other storage pins the service", "move that storage"
    return _Decision(
        problem=f"{path} exists on {facts.names(_best_nodes(facts))} but not on "
        f"{facts.names(missing)}, where {reason}; provide it there, or {remedy}"
    )


def _is_known_absent(facts: _Facts, nodes: Nodes) -> bool:
    """Return whether these nodes report that they lack a device, and so get no task for it."""
    inventories = (facts.cluster[node].description.inventory for node in nodes)
    is_device = facts.use.mount is None
    return is_device and all(is_path_missing(item, facts.use.path) for item in inventories)


def _choose_nodes(facts: _Facts) -> _Decision:
    """Decide for a service that may still run on any eligible node."""
    path, best, unknown = facts.use.path, _best_nodes(facts), facts.where(HostPathState.UNKNOWN)
    if best and all(map(facts.is_drained, best)):
        return _Decision(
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
        return _Decision(nodes, note=warning or note, is_warning=bool(warning))
    if unknown and (facts.use.is_data or unknown == facts.eligible):
        return _unreachable(facts, unknown)
    if facts.can_create:
        return _create(facts, "the node that runs the task")
    return _missing(facts, "any node that can run the service")


def _best_nodes(facts: _Facts) -> Nodes:
    """Return the nodes that have the path, preferring files over an empty directory."""
    existing = facts.where(HostPathState.CONTENT, HostPathState.EMPTY)
    return existing if facts.is_per_node else facts.where(HostPathState.CONTENT) or existing


def _create(facts: _Facts, where: str) -> _Decision:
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
    return _Decision(may_create=True, note=warning or note, is_warning=bool(warning))


def _missing(facts: _Facts, where: str) -> _Decision:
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
    return _Decision(problem=f"{subject} does not exist on {where}; {remedy}")


def _unreachable(facts: _Facts, unknown: Nodes) -> _Decision:
    node = min((facts.cluster[node] for node in unknown), key=lambda node: node.name)
    if node.state is NodeState.DOWN:
        reason, remedy = "is down", "restart or drain that node"
    elif can_probe(node):
        reason, remedy = "did not report its state in time", "try again"
    else:
        reason, remedy = "runs without a container engine", "enable one there"
    return _Decision(
        problem=f"{facts.use.path} may be on node {node.name}, which {reason}; {remedy}, create "
        "the path on another node, or exclude the node with a placement constraint",
        is_uncertain=True,
    )
