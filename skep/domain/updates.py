"""The order and failure action of updates whose policy leaves them open.

A new task can replace the old one without an interruption if both may run for a moment, and a
health check shows when the new one is ready. Such a service is updated start-first, and goes back
to its earlier release if the new one fails. All others are updated as in Swarm: stop-first, and
paused after a failure.

Managers decide by this when an update begins, and clients predict it by the same functions.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from skep.domain.base import Struct, replace
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Task
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import (
    PROCESS,
    FailureAction,
    PortMode,
    ServiceSpec,
    UpdateOrder,
    UpdatePolicy,
)
from skep.domain.storage import StorageKind, writable_storage_of

KERNEL = "kernel"
UNLESS_IMAGES = " unless its image has one"
# What makes a text differ between two tasks of one slot.
_UNIQUE = (".Task.ID", ".Task.Name", ".Task.Address")
_OWN_ADDRESS = (".Task.Address", "SKEP_TASK_ADDRESS")


class Obstacle(Struct, frozen=True):
    """Why the old and the new task of a slot don't run at the same time, in words that continue
    "it has"; and what removes the reason, "" if nothing does."""

    what: str
    remedy: str = ""


def obstacle(
    spec: ServiceSpec,
    tasks: Iterable[Task],
    nodes: Iterable[Node],
    running: Iterable[ServiceSpec] | None = None,
) -> Obstacle | None:
    """The first reason against starting a new task of this spec before the old one stops; None if
    there is none. `tasks` are those of the service: they show whether its image has a health check,
    and whether it writes to files of its nodes. `nodes` are the cluster's, and `running` the specs
    of the old tasks, by default the same."""
    old = (spec,) if running is None else tuple(running)
    tasks = tuple(tasks)
    reasons = (_stored(spec, tasks), _held(spec), _written(spec, tasks), _untested(spec, tasks))
    for found in (*reasons, _unknown(spec, old), _shared_ports(old, nodes)):
        if (first := next(found, None)) is not None:
            return first
    return None


def decided(
    policy: UpdatePolicy, obstacle: Obstacle | None, *, is_rollback: bool = False
) -> UpdatePolicy:
    """A policy with the order and failure action that apply. After a rollback, there is nothing to
    go back to."""
    order = UpdateOrder.START_FIRST if obstacle is None else UpdateOrder.STOP_FIRST
    can_go_back = obstacle is None and not is_rollback
    action = FailureAction.ROLLBACK if can_go_back else FailureAction.PAUSE
    return replace(
        policy, order=policy.order or order, failure_action=policy.failure_action or action
    )


def _untested(spec: ServiceSpec, tasks: Iterable[Task]) -> Iterator[Obstacle]:
    """Whether tasks have no health check. That of an image is known from the tasks of the release
    before."""
    health = spec.task.run.health
    if health is not None and health.test:
        if not health.has_test:
            yield Obstacle("its health check disabled", "enable it")
        return
    alive = [task for task in tasks if not task.is_terminal]
    if any(task.status.has_image_check for task in alive):
        return
    is_known = spec.task.engine == PROCESS or any(map(_is_started, alive))
    yield Obstacle("no health check", "add 'healthcheck'" + ("" if is_known else UNLESS_IMAGES))


def _is_started(task: Task) -> bool:
    return task.status.state is TaskState.RUNNING


def _stored(spec: ServiceSpec, tasks: Iterable[Task]) -> Iterator[Obstacle]:
    """Storage that both tasks would write to."""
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


def _held(spec: ServiceSpec) -> Iterator[Obstacle]:
    """Things that only one task of a slot can have at a time."""
    run = spec.task.run
    container = run.container
    if spec.task.is_exclusive:
        yield Obstacle("'x-on-disconnect: stop-after', and must never run twice")
    if any(port.mode is PortMode.HOST for port in spec.ports):
        yield Obstacle("a port in mode host", "publish it in mode ingress")
    if container.network_mode == "host":
        yield Obstacle("the network of its node", "remove 'network_mode'")
    if container.hostname and not _names(_UNIQUE, container.hostname):
        yield Obstacle(f"the hostname {container.hostname}", "remove 'hostname'")
    if container.devices or container.device_requests or container.is_privileged:
        yield Obstacle("devices of its node")
    if _names((".Task.Slot",), *_texts(spec)):
        yield Obstacle("the number of its slot in its command or environment")


def _written(spec: ServiceSpec, tasks: Iterable[Task]) -> Iterator[Obstacle]:
    """Files that processes write to without a volume. An ended task shows what its successor will
    write to, until one of a later release has been healthy."""
    if spec.task.engine != PROCESS:
        return
    healthy = [task for task in tasks if task.healthy_ns is not None]
    _, latest = max(((task.healthy_ns or 0, task.revision) for task in healthy), default=(0, 0))
    for task in healthy:
        path = task.status.written_file
        if path and (task.revision == latest or not task.is_terminal):
            yield Obstacle(f"files of its node that it writes to, such as {path}")


def _unknown(spec: ServiceSpec, running: Iterable[ServiceSpec]) -> Iterator[Obstacle]:
    """Workers look for such files when a task has passed its health check."""
    checks = [old.task.run.health for old in running if old.task.engine == PROCESS]
    if spec.task.engine == PROCESS and not all(check and check.has_test for check in checks):
        yield Obstacle("running tasks without a health check, which may write to the same files")


def _shared_ports(running: Iterable[ServiceSpec], nodes: Iterable[Node]) -> Iterator[Obstacle]:
    """Processes share the network of their node in the relay plane, and most programs listen on all
    addresses unless they are given one. It is the old task that keeps the port from the new one."""
    if all(spec.task.engine != PROCESS or _names(_OWN_ADDRESS, *_texts(spec)) for spec in running):
        return
    if any(node.description.plane != KERNEL for node in nodes if node.runs_tasks):
        yield Obstacle(
            "no {{.Task.Address}} in its command, so that two tasks may want the same port",
            "let it listen on that address alone",
        )


def _texts(spec: ServiceSpec) -> tuple[str, ...]:
    """The arguments and environment of a task's program."""
    run = spec.task.run
    return *run.command, *run.args, *(value for _, value in run.env)


def _names(words: Iterable[str], *texts: str) -> bool:
    return any(word in text for word in words for text in texts)
