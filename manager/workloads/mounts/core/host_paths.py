"""Checks the host paths and devices of a stack against the nodes, as part of a deploy.

The outcome is stored in `Stack.host_paths` rather than in the specs, so it never replaces a task.
The scheduler reads the nodes from it, and workers read which paths they may create.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping

from skep.domain.base import NodeId, lookup, replace
from skep.domain.colocation import placed_with
from skep.domain.filesystems import is_network_path
from skep.domain.hostpaths import PathUse, can_be_directory, find_path_uses, uses_subpath
from skep.domain.messages.control import DeployStackRequest
from skep.domain.messages.paths import HostPathState, PathProblem
from skep.domain.options.option import with_value
from skep.domain.project import display
from skep.domain.rows.nodes import BOOT_ATTRIBUTE, Node, has_engine
from skep.domain.rows.objects import Service, Task, Volume
from skep.domain.rows.stacks import HostPath, Stack
from skep.domain.rows.states import DesiredState
from skep.domain.spec.service import DOCKER, ServiceSpec
from skep.domain.storage import StorageKind, are_nested, normalize_path, storage_of
from skep.explain.text import printable
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core import rejections
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration import ledger
from skep.manager.orchestration.services.revisions import needs_new_tasks
from skep.manager.workloads.mounts.core.path_rules import Nodes, PathDecision, PathFacts, decide
from skep.manager.workloads.mounts.core.path_survey import (
    PathSurvey,
    eligible_nodes,
    paths_to_probe,
)
from skep.manager.workloads.mounts.core.project_mounts import find_undecided

# The stack's row must fit into a command. A shortened list still names only suitable nodes.
NODE_IDS_LIMIT = 8192


class HostPathChecker:
    """Checks one deploy. Create it before the services are written, and call `apply` afterward.

    Attributes:
        in_place: The new project paths that stay bind mounts, with their nodes.
        accepted: Warnings about the paths that tasks no longer wait for after `apply`. The deploy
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
        self, facts: PathFacts, index: int, rows: dict[tuple[str, str], HostPath]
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
        return [_format_note(spec, decision)] if decision.note else []

    def _find_problems(self, facts: PathFacts) -> dict[NodeId, PathProblem]:
        nodes = sorted(facts.eligible) if facts.use.is_awaited else ()
        statuses = {node: self._survey.status(node, facts.use.path) for node in nodes}
        return {node: status.problem for node, status in statuses.items() if status.problem}

    def _accept(
        self, facts: PathFacts, node_id: NodeId, problem: PathProblem, earlier: HostPath | None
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
                self._tx.update(replace(task, desired_state=DesiredState.SHUTDOWN))
        self.accepted.append(
            f"warning: {name} will use {path} as it is on {facts.names((node_id,))}, although "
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

    def _decide(self, facts: PathFacts, earlier: HostPath | None) -> PathDecision:
        use, old = facts.use, self._before.get(facts.spec.name)
        was_used = old is not None and _uses_path(old, use.path)
        if self._is_rollback and earlier is not None and earlier.may_create:
            # A rollback does not specify which paths to create.
            return PathDecision(is_uncertain=True)
        if use.is_template:
            may_create = facts.is_creation_requested and can_be_directory(use.path)
            return PathDecision(may_create=may_create, is_uncertain=not may_create)
        if use.path not in self._probed or not facts.eligible:
            return PathDecision(is_uncertain=True)
        decision = decide(facts)
        if decision.is_uncertain and was_used:
            return PathDecision(is_uncertain=True)
        if decision.nodes and earlier is not None and not facts.home:
            unknown = facts.where(HostPathState.UNKNOWN).intersection(earlier.nodes)
            return PathDecision(
                decision.nodes | unknown, note=decision.note, is_warning=decision.is_warning
            )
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
        return _format_note(spec, PathDecision(note=problem, is_warning=True))

    def _read_facts(
        self, stack: Stack, spec: ServiceSpec, uses: Mapping[str, list[PathUse]]
    ) -> Iterator[PathFacts]:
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
            yield PathFacts(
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
        local = {
            spec.name: [
                storage
                for storage in storage_of(spec)
                if storage.is_local
                and (storage.is_writable or storage.kind is not StorageKind.BIND)
            ]
            for spec in group
        }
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


def _format_note(spec: ServiceSpec, decision: PathDecision) -> str:
    return f"{'warning' if decision.is_warning else 'note'}: {spec.name}: {decision.note}"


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
