"""Determines which task failures can be attributed to the version that a service runs.

A failure does not count if the task's node or one of the service's dependencies was unavailable.
Everything is derived from task and node rows, so a new leader and a client reach the same result.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass

from skep.domain.base import MAX_TIME_NS, SECOND_NS
from skep.domain.groups import owners_of
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.problems import ProblemCode
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.secret_variables import REFERENCE
from skep.domain.spec.service import ServiceSpec, StackSpec

# Crashes in one slot that make a crash loop.
LOOP_CRASHES = 3
# After an outage, clients may fail once more before they have reconnected.
RECOVERY_NS = 30 * SECOND_NS
# Characters of a service's configuration that are searched for hostnames.
SEARCH_LIMIT = 20_000
_HOSTNAME = re.compile(r"[\w.-]+")


@dataclass(frozen=True)
class CrashFinder:
    """Finds the crashes of a stack's services since a release."""

    stack: StackSpec
    changed: Collection[str]
    """The services that the release changed."""
    since_ns: int
    get_service: Callable[[str], Service | None]
    """Looks up a service by name."""
    get_tasks: Callable[[str], Iterable[Task]]
    """Looks up tasks by service ID."""
    get_node: Callable[[str], Node | None]
    """Looks up a node by ID."""

    def find_crashes(self, service: Service) -> list[Task]:
        """Return the crashes of a service's current version since the last outage, oldest first."""
        tasks = tuple(self.get_tasks(service.id))
        # A task that is replaced because of its node passes on its attempt number.
        latest = {
            (task.slot, task.revision, task.attempt): task.id
            for task in sorted(tasks, key=lambda task: task.created_at_ns)
        }
        crashes = [
            task
            for task in tasks
            if task.revision == service.task_revision
            and is_crash(service.spec, task)
            and latest[task.slot, task.revision, task.attempt] == task.id
            and _crashed_at_ns(task) >= self._recovered_at_ns(self._node_ready_at_ns(task))
        ]
        recovered_at_ns = self._dependencies_recovered_at_ns(service.spec) if crashes else 0
        crashes = [task for task in crashes if _crashed_at_ns(task) >= recovered_at_ns]
        return sorted(crashes, key=_crashed_at_ns)

    def _dependencies_recovered_at_ns(self, spec: ServiceSpec) -> int:
        """Return when a service's dependencies last recovered from an outage.

        This is `since_ns` if there was no outage, and in the future if there is one now.
        """
        up_at_ns = max(map(self._service_up_at_ns, self.find_dependencies(spec)), default=0)
        return self._recovered_at_ns(up_at_ns)

    def find_dependencies(self, spec: ServiceSpec) -> Iterator[Service]:
        """Yield the long-running services that a service depends on, directly or indirectly.

        Many stack files omit `depends_on`, which also cannot refer to another stack. This therefore
        includes the services that the service's environment or command mentions by name.
        """
        run = spec.task.run
        text = " ".join((*(value for _, value in run.env), *run.command, *run.args))
        # The key of a secret, such as "db", is not a hostname.
        words = set(_HOSTNAME.findall(REFERENCE.sub(" ", text[:SEARCH_LIMIT])))
        edges = [(edge.service, edge.on) for edge in self.stack.dependencies]
        edges += ((row.name, owner) for row in self.stack.services for owner in owners_of(row))
        dependents = _reachable([spec.name], [(on, service) for service, on in edges])
        names = {other.name for other in self.stack.services}
        mentioned = [
            other.name
            for other in self.stack.services
            if not words.isdisjoint(self._hostnames(other))
            and other.name not in dependents
            and not self._is_new_and_crashing(other.name)
        ]
        networks = {use.network for use in spec.task.networks}
        mentioned += (
            other.name
            for other in map(self.get_service, words - names)
            if other and any(use.network in networks for use in other.spec.task.networks)
        )
        for name in sorted(_reachable([spec.name, *mentioned], edges) - {spec.name}):
            service = self.get_service(name)
            if service is not None and not service.spec.mode.is_job:
                yield service

    def _hostnames(self, spec: ServiceSpec) -> tuple[str, ...]:
        aliases = (alias for use in spec.task.networks for alias in use.aliases)
        return spec.name, spec.name.removeprefix(f"{self.stack.name}_"), *aliases

    def _is_new_and_crashing(self, name: str) -> bool:
        """Return whether a service crashes in its new version, and so cannot excuse another."""
        service = self.get_service(name) if name in self.changed else None
        return service is not None and any(
            task.revision == service.task_revision
            and is_crash(service.spec, task)
            and _crashed_at_ns(task) >= self.since_ns
            for task in self.get_tasks(service.id)
        )

    def _recovered_at_ns(self, up_at_ns: int) -> int:
        return up_at_ns + RECOVERY_NS if up_at_ns > self.since_ns else self.since_ns

    def _service_up_at_ns(self, service: Service) -> int:
        """Return when a service last gained an available task, or MAX_TIME_NS if it has none."""
        tasks = tuple(self.get_tasks(service.id))
        last = max(tasks, key=lambda task: task.created_at_ns, default=None)
        if last is not None and last.status.state is TaskState.COMPLETE:
            return 0  # It ran to completion, as a one-shot service does.
        times_ns = [
            max(task.healthy_at_ns or 0, task.ready_changed_at_ns, self._node_ready_at_ns(task))
            for task in tasks
            if _is_serving(task)
        ]
        return max(times_ns, default=MAX_TIME_NS)

    def _node_ready_at_ns(self, task: Task) -> int:
        """Return the latest time at which a task's node may have recovered from an outage.

        A node's row changes when it is lost, reconnects or reboots, and rarely otherwise.
        """
        node = self.get_node(task.node_id or "")
        is_ready = node is not None and node.state is NodeState.READY
        return node.updated_at_ns if node is not None and is_ready else MAX_TIME_NS


def is_crash(spec: ServiceSpec, task: Task) -> bool:
    """Return whether a task exited by itself, or was killed for being unhealthy or out of memory.

    Exit code 0 counts only for a server, because workers often exit after some amount of work.
    """
    status = task.status
    if status.is_exit_unobserved:
        return False
    if status.state is TaskState.COMPLETE:
        return bool(spec.ports or spec.routes)
    code = None if status.cause is None else status.cause.code
    is_interrupted = status.exit_code is None or code is ProblemCode.INTERRUPTED
    return status.state is TaskState.FAILED and not is_interrupted and task.lost_at_ns is None


def find_loops(crashes: Sequence[Task], tasks: Iterable[Task]) -> dict[int, list[Task]]:
    """Return the crashes of each slot that is in a crash loop.

    A slot that has crashed twice also counts if its restart policy allows no further attempt.
    """
    slots: dict[int, list[Task]] = {}
    for task in crashes:
        slots.setdefault(task.slot, []).append(task)
    restarted = {task.slot for task in tasks if task.is_wanted}
    return {
        slot: chain
        for slot, chain in slots.items()
        if len(chain) >= (LOOP_CRASHES if slot in restarted else LOOP_CRASHES - 1)
    }


def _crashed_at_ns(task: Task) -> int:
    return task.finished_at_ns or task.updated_at_ns


def _is_serving(task: Task) -> bool:
    is_desired = task.desired_state is DesiredState.RUNNING
    return task.status.is_available and is_desired and task.lost_at_ns is None


def _reachable(start: Sequence[str], edges: Iterable[tuple[str, str]]) -> set[str]:
    targets: dict[str, list[str]] = {}
    for source, target in edges:
        targets.setdefault(source, []).append(target)
    reached, pending = set(start), list(start)
    while pending:
        discovered = set(targets.get(pending.pop(), ())) - reached
        reached |= discovered
        pending += discovered
    return reached
