"""Default update order and failure action, for policies that do not set them.

A task can be replaced without downtime if the old and new task may briefly run together, and a
health check shows when the new one is ready. Such a service is updated start-first and rolled back
on failure. All other services are updated as in Swarm: stop-first, and paused on failure.

Managers apply these rules when an update starts, and clients use the same functions to predict the
result.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain

from skep.domain.base import Struct, replace
from skep.domain.confidential import REDACTED
from skep.domain.devices import list_needs, requests_devices
from skep.domain.fencing import without_default_fencing
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service, Task
from skep.domain.spec.routing import routing_of
from skep.domain.spec.service import (
    PROCESS,
    FailureAction,
    PortMode,
    ServiceSpec,
    UpdateOrder,
    UpdatePolicy,
)
from skep.domain.storage import PER_TASK_TEMPLATES, StorageKind, writable_storage_of
from skep.domain.tasktext import Text

KERNEL = "kernel"
UNLESS_IMAGES = " unless its image has one"
_OWN_ADDRESS = (".Task.Address", "SKEP_TASK_ADDRESS")


class Obstacle(Struct, frozen=True):
    """A condition that prevents a start-first update."""

    what: Text
    """A noun phrase that completes the sentence "it has ..."."""
    remedy: str = ""
    """The suggested fix, or "" if there is none."""


def find_obstacle(
    spec: ServiceSpec,
    tasks: Iterable[Task],
    nodes: Iterable[Node],
    running: Iterable[ServiceSpec] | None = None,
) -> Obstacle | None:
    """Return the first reason not to start a new task before the old one stops, or None.

    Args:
        spec: The spec of the new task.
        tasks: The service's tasks. They show whether its image has a health check and whether it
            writes to files on its nodes.
        nodes: All nodes of the cluster.
        running: The specs of the old tasks. Defaults to `spec`.
    """
    old = (spec,) if running is None else tuple(running)
    tasks = tuple(tasks)
    obstacles = chain(
        _storage_obstacles(spec, tasks),
        _exclusive_resource_obstacles(spec),
        _written_file_obstacles(spec, tasks),
        _health_check_obstacles(spec, tasks),
        _unknown_write_obstacles(spec, old),
        _port_obstacles(old, nodes),
    )
    return next(obstacles, None)


def has_state(spec: ServiceSpec, tasks: Iterable[Task]) -> bool:
    """Return whether a service is known to write to storage or to files on its node."""
    tasks = tuple(tasks)
    return any((*_storage_obstacles(spec, tasks), *_written_file_obstacles(spec, tasks)))


def find_overlap_obstacle(spec: ServiceSpec, tasks: Iterable[Task]) -> Obstacle | None:
    """Return what, apart from mounts, makes it unsafe to run two tasks in one slot, or None."""
    obstacles = (*_exclusive_resource_obstacles(spec), *_written_file_obstacles(spec, tasks))
    return next(iter(obstacles), None)


def can_overlap(
    old: ServiceSpec, new: ServiceSpec, tasks: Iterable[Task], nodes: Iterable[Node]
) -> bool:
    """Return whether a service may start while the service that it replaces still has `tasks`.

    Storage is not considered. Unlike the tasks of one service, the two need no health check: the
    old service keeps all of the traffic until the new one is ready.
    """
    if any(without_default_fencing(spec).task.is_exclusive for spec in (old, new)):
        return False
    if new.update.order is not None:
        return new.update.order is UpdateOrder.START_FIRST
    has_files = new.task.engine == PROCESS and any(_written_file_obstacles(old, tasks))
    return not (has_files or compete_for_node(old, new, nodes))


def lacks_spare_device(service: Service) -> bool:
    """Return whether a start-first update is paused because a new task found no free device."""
    update = service.update
    if update is None or update.cause is None or not update.state.is_paused:
        return False
    is_start_first = service.spec.update.order is UpdateOrder.START_FIRST
    return is_start_first and "free devices" in dict(update.cause.details)


def may_compete(spec: ServiceSpec) -> bool:
    """Return whether `compete_for_node` can be true for a spec."""
    container = spec.task.run.container
    has_devices = requests_devices(container)
    return has_devices or container.network_mode == "host" or spec.task.engine == PROCESS


def compete_for_node(old: ServiceSpec, new: ServiceSpec, nodes: Iterable[Node]) -> bool:
    """Return whether the tasks of two services may need the same socket or device of a node."""
    first, second = old.task.run.container, new.task.run.container
    if first.network_mode == second.network_mode == "host":
        return True
    if set(first.devices) & set(second.devices) or (list_needs(first) and list_needs(second)):
        return True
    if old.task.engine != PROCESS or new.task.engine != PROCESS:
        return False
    return bool(_list_targets(old) & _list_targets(new)) and any(_port_obstacles((old, new), nodes))


def _list_targets(spec: ServiceSpec) -> set[int]:
    published, exposed = (p.target for p in spec.ports), (p.target for p in spec.exposed)
    return {*published, *exposed, *routing_of(spec).ports}


def resolve_policy(
    policy: UpdatePolicy, obstacle: Obstacle | None, *, is_rollback: bool = False
) -> UpdatePolicy:
    """Return the policy with its order and failure action filled in.

    A failed rollback pauses by default, because there is nothing to roll back to.
    """
    order = UpdateOrder.START_FIRST if obstacle is None else UpdateOrder.STOP_FIRST
    can_roll_back = obstacle is None and not is_rollback
    action = FailureAction.ROLLBACK if can_roll_back else FailureAction.PAUSE
    return replace(
        policy, order=policy.order or order, failure_action=policy.failure_action or action
    )


def _health_check_obstacles(spec: ServiceSpec, tasks: Iterable[Task]) -> Iterator[Obstacle]:
    """Yield an obstacle if tasks have neither a health check nor a readiness check.

    Whether the image has one is inferred from the tasks of the previous revision.
    """
    if spec.task.run.ready_check is not None:
        return
    health = spec.task.run.health
    if health is not None and health.test:
        if not health.has_test:
            yield Obstacle("its health check disabled", "enable it")
        return
    alive = [task for task in tasks if not task.is_terminal]
    if any(task.status.has_image_check for task in alive):
        return
    is_known = spec.task.engine == PROCESS or any(task.status.is_up for task in alive)
    yield Obstacle("no health check", "add 'healthcheck'" + ("" if is_known else UNLESS_IMAGES))


def _storage_obstacles(spec: ServiceSpec, tasks: Iterable[Task]) -> Iterator[Obstacle]:
    """Yield an obstacle for any storage that both tasks would write to."""
    targets = [target for task in tasks if not task.is_terminal for target, _ in task.volumes]
    for storage in writable_storage_of(spec):
        if storage.kind is StorageKind.BIND:
            yield Obstacle(f"write access to {storage.mount.source}", "mount it read-only")
        elif storage.kind is StorageKind.ANONYMOUS:
            targets.append(storage.mount.target)
        else:
            yield Obstacle(f"the volume {storage.mount.source}")
    for target in targets:
        remedy = "if its data is disposable, set 'x-scratch-volumes: true'"
        yield Obstacle(f"an anonymous volume at {target}", remedy)


def _exclusive_resource_obstacles(spec: ServiceSpec) -> Iterator[Obstacle]:
    """Yield an obstacle for each resource that only one task of a slot can hold at a time."""
    run = spec.task.run
    container = run.container
    if spec.task.is_exclusive:
        yield Obstacle("'x-on-disconnect: stop-after', and must never run twice")
    if any(port.mode is PortMode.HOST for port in spec.ports):
        yield Obstacle("a port published in host mode", "publish it in ingress mode")
    if container.network_mode == "host":
        yield Obstacle("host networking", "remove 'network_mode'")
    if container.hostname and not _mentions_any(PER_TASK_TEMPLATES, container.hostname):
        yield Obstacle(f"the hostname {container.hostname}", "remove 'hostname'")
    if requests_devices(container) or container.is_privileged:
        yield Obstacle("access to host devices")
    if _mentions_any((".Task.Slot",), *_texts(spec)):
        yield Obstacle("its slot number in its command or environment")


def _written_file_obstacles(spec: ServiceSpec, tasks: Iterable[Task]) -> Iterator[Obstacle]:
    """Yield an obstacle for files that process tasks write to without a volume.

    The files of an exited task also count, because its replacement is likely to write to them,
    until a task of a later revision has become healthy.
    """
    if spec.task.engine != PROCESS:
        return
    healthy = [task for task in tasks if task.healthy_at_ns is not None]
    _, latest = max(((task.healthy_at_ns or 0, task.revision) for task in healthy), default=(0, 0))
    for task in healthy:
        path = task.status.written_file
        if path and (task.revision == latest or not task.is_terminal):
            yield Obstacle("host files that it writes to, such as " + path)


def _unknown_write_obstacles(
    spec: ServiceSpec, running: Iterable[ServiceSpec]
) -> Iterator[Obstacle]:
    """Yield an obstacle if file write detection is unavailable for the running process tasks.

    Workers detect written files after a health check, so tasks without one are never inspected.
    """
    runs = [old.task.run for old in running if old.task.engine == PROCESS]
    if spec.task.engine == PROCESS and not all(run.has_startup_test for run in runs):
        yield Obstacle("running tasks without a health check, which may write to the same files")


def _port_obstacles(running: Iterable[ServiceSpec], nodes: Iterable[Node]) -> Iterator[Obstacle]:
    """Yield an obstacle if the old and new tasks may conflict over a port.

    In the relay data plane, processes share the node's network, and most applications listen on all
    addresses by default.
    """
    if all(
        spec.task.engine != PROCESS or _mentions_any((*_OWN_ADDRESS, REDACTED), *_texts(spec))
        for spec in running
    ):
        return
    if any(node.description.plane != KERNEL for node in nodes if node.runs_tasks):
        yield Obstacle(
            "no {{.Task.Address}} in its command, so two tasks may try to bind the same port",
            "make it listen only on that address",
        )


def _texts(spec: ServiceSpec) -> tuple[str, ...]:
    """Return the arguments and environment values of a task."""
    run = spec.task.run
    return *run.command, *run.args, *(value for _, value in run.env)


def _mentions_any(words: Iterable[str], *texts: str) -> bool:
    return any(word in text for word in words for text in texts)
