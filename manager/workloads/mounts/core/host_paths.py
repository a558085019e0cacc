"""Checks the host paths and devices of a stack against the nodes, as part of a deploy.

The outcome is stored in `Stack.host_paths` rather than in the specs, so it never replaces a task.
The scheduler reads the nodes from it, and workers read which paths they may create.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping

from skep.domain.base import NodeId, replace
from skep.domain.colocation import placed_with
from skep.domain.filesystems import is_network_path
from skep.domain.hostpaths import PathUse, can_be_directory, find_path_uses, uses_subpath
from skep.domain.messages.control import DeployStackRequest
from skep.domain.messages.paths import HostPathState
from skep.domain.options.option import with_value
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service, Volume
from skep.domain.rows.stacks import HostPath, Stack
from skep.domain.spec.service import ServiceSpec
from skep.domain.storage import StorageKind, are_nested, normalize_path, storage_of
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core import rejections
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services.revisions import needs_new_tasks, spec_of
from skep.manager.workloads.mounts.core.in_place import describe_copies, find_in_place
from skep.manager.workloads.mounts.core.path_rules import Nodes, PathDecision, PathFacts, decide
from skep.manager.workloads.mounts.core.path_survey import (
    PathSurvey,
    eligible_nodes,
    paths_to_probe,
)

# The stack's row must fit into a command. A shortened list still names only suitable nodes.
NODE_IDS_LIMIT = 8192


class HostPathChecker:
    """Checks one deploy. Create it before the services are written, and call `apply` afterward.

    Attributes:
        in_place: The new project paths that stay bind mounts, with their nodes.
    """

    def __init__(self, tx: Transaction, request: DeployStackRequest, survey: PathSurvey) -> None:
        self._tx = tx
        self._survey = survey
        self._is_rollback = request.rollback
        self.in_place = find_in_place(tx, request, survey)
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
                key = spec.name, facts.use.path
                decision = self._decide(facts, rows.get(key))
                if decision.problem:
                    notes.append(self._report(spec, index, decision.problem))
                elif not decision.is_uncertain:
                    nodes = tuple(sorted(decision.nodes))[: max(NODE_IDS_LIMIT // count, 1)]
                    may_create = decision.may_create
                    rows[key] = HostPath(
                        service=spec.name,
                        path=key[1],
                        nodes=nodes,
                        may_create=may_create,
                        is_in_place=bool(facts.home),
                    )
                    notes += [_format_note(spec, decision)] if decision.note else []
        host_paths = tuple(rows[key] for key in sorted(rows))
        if host_paths != stack.host_paths:
            stack = replace(stack, host_paths=host_paths)
            self._tx.update(stack)
        if count:
            notes += self._check_common_nodes(stack, uses)
        return tuple(notes)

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
            # Nodes have no record of the paths that were used without `may_create`.
            is_tracked = not was_used or (earlier is not None and earlier.may_create)
            may_create = facts.is_creation_requested and can_be_directory(use.path) and is_tracked
            return PathDecision(may_create=may_create, is_uncertain=not may_create)
        if use.path not in self._probed or not facts.eligible:
            return PathDecision(is_uncertain=True)
        decision = decide(facts)
        if decision.may_create and old is None and use.is_writable and not self._is_rollback:
            decision = self._warn_of_recreation(decision, facts)
        if decision.is_uncertain and was_used:
            return PathDecision(is_uncertain=True)
        if decision.nodes and earlier is not None and not facts.home:
            unknown = facts.where(HostPathState.UNKNOWN).intersection(earlier.nodes)
            return PathDecision(
                decision.nodes | unknown, note=decision.note, is_warning=decision.is_warning
            )
        return decision

    def _warn_of_recreation(self, decision: PathDecision, facts: PathFacts) -> PathDecision:
        row = self._tx.named(Volume, facts.use.path)
        places = (
            at for at in (row.ledger.bound if row else ()) if at.service_name == facts.spec.name
        )
        if not (used := facts.where(HostPathState.MISSING) & {at.node_id for at in places}):
            return decision
        # The earlier task may never have started, so this cannot be an error.
        note = (
            f"{facts.use.path} will be created on {facts.names(used)}, where an earlier service "
            "with this name mounted it; if it held data, check for an unmounted disk"
        )
        return dataclasses.replace(decision, note=note, is_warning=True)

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
            for node in self._nodes_that_used(spec.name, use) if use.is_data else ():
                if states.get(node) is HostPathState.MISSING:
                    states[node] = HostPathState.VANISHED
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
            for place in volume.ledger.usable
            if place.service_name in local
            and not place.is_network
            and (
                volume.anonymous is not None
                or any(storage.may_reach(volume.name) for storage in local[place.service_name])
            )
        )

    def _nodes_that_used(self, name: str, use: PathUse) -> set[NodeId]:
        """Return the nodes on which a retained task has run with a path.

        Unlike a node's own record, this is also available while the node is down.
        """
        service = self._tx.named(Service, name)
        tasks = () if service is None else self._tx.tasks_of_service(service.id)
        started = {
            (task.node_id, task.service_id, task.revision)
            for task in tasks
            if task.node_id is not None
            and (task.healthy_at_ns is not None or task.status.exit_code is not None)
        }
        return {
            node_id
            for node_id, service_id, revision in started
            if (spec := spec_of(self._tx, service_id, revision)) and _uses_path(spec, use.path)
        }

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
