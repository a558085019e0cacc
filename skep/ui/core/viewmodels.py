"""The documents that viewers receive: one for each thing on the page, with an id.

Defaults are omitted in JSON. Times are Unix times in seconds.
"""

from __future__ import annotations

import msgspec

from skep.domain.base import SECOND_NS
from skep.domain.messages.control import ServiceView, StackView
from skep.domain.messages.files import SecretView
from skep.domain.messages.managers import ManagerView
from skep.domain.rows.nodes import Node, NodeRole
from skep.domain.rows.objects import Config, Network, Task
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import FAILURES, STARTING, DesiredState
from skep.domain.spec.service import PortMode
from skep.explain import state
from skep.explain.changes import AnyRow, Change
from skep.explain.stacks import status_line


class Shown(
    msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, tag_field="kind", gc=False
):
    """One thing on the page. `id` is the object's, except for the cluster and for events."""

    id: str
    name: str = ""


class ShownCluster(Shown, frozen=True, kw_only=True, tag="cluster"):
    """The cluster itself. `trouble` says why the rest may be outdated."""

    leader: str = ""
    release: str = ""
    trouble: str = ""


class ShownManager(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The manager of a node. `lag` counts the entries that it lacks."""

    role: str
    is_reachable: bool = False
    lag: int = 0


class ShownNode(Shown, frozen=True, kw_only=True, tag="node"):
    """A node. `state` and `availability` are the values of `skep.domain.rows.nodes`. While it is
    drained, running jobs may end until `jobs_end`. `disk_alert` names full or nearly full disks."""

    state: str
    availability: str = "active"
    jobs_end: float = 0
    is_manager: bool = False
    runs_tasks: bool = True
    message: str = ""
    address: str = ""
    system: str = ""
    engines: tuple[str, ...] = ()
    memory_bytes: int = 0
    cpus: float = 0
    labels: dict[str, str] = {}
    manager: ShownManager | None = None
    duplicates: tuple[str, ...] = ()
    disk_alert: str = ""
    is_disk_full: bool = False


class ShownTask(Shown, frozen=True, kw_only=True, tag="task"):
    """A task that runs, is to run, or has just failed. `look` is the shape of its cell:

    running, unhealthy, starting, waiting (has no node, or has to wait for its turn), stopping,
    lost (with its node), failed, or done. A running job `is_at_work`.
    """

    service: str
    look: str
    node: str = ""
    revision: int = 0
    since: float = 0
    error: str = ""
    is_at_work: bool = False


class ShownPort(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A published port; a `host` port is open only on the nodes of the tasks."""

    target: int
    published: int = 0
    protocol: str = "tcp"
    is_host: bool = False


class ShownUpdate(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An update that is under way or waits: `done` of `total` slots have a healthy task of the
    revision that tasks should run."""

    state: str
    revision: int
    base: int
    done: int = 0
    total: int = 0
    failed: tuple[int, ...] = ()


class ShownService(Shown, frozen=True, kw_only=True, tag="service"):
    """A service. `look` is good, busy, bad or "" (ended), and `words` say why; `colour` is a number
    that no other service of the cluster has, as far as colours go."""

    look: str
    words: str
    stack: str = ""
    colour: int = 0
    mode: str = ""
    image: str = ""
    running: int = 0
    desired: int = 0
    revision: int = 1
    task_revision: int = 1
    ports: tuple[ShownPort, ...] = ()
    hosts: tuple[str, ...] = ()
    update: ShownUpdate | None = None


class ShownNodeFigures(Shown, frozen=True, kw_only=True, tag="node-figures"):
    """A node's resource usage. The ID is the node's ID followed by "/figures"."""

    cpu: float = 0
    """CPU cores in use."""
    memory_free: int = 0
    """Available memory in bytes."""
    disk_used: int = 0
    """Bytes in use on the disk that holds task data."""


class ShownServiceFigures(Shown, frozen=True, kw_only=True, tag="service-figures"):
    """A service's resource usage. The ID is the service's ID followed by "/figures"."""

    connections: float = 0
    """Connections per second to published ports."""
    errors: float = 0
    """Failed connections per second to published ports."""
    cpu: float = 0
    """CPU cores in use."""
    memory: int = 0
    """Memory in use, in bytes."""


class ShownStack(Shown, frozen=True, kw_only=True, tag="stack"):
    """A stack. `look` and `words` are as those of a service, about the whole. A preview is removed
    at the time `expires`."""

    look: str
    words: str
    verdict: str = ""
    """The value of the manager's `StackVerdict`."""
    revision: int = 1
    services: int = 0
    updated: float = 0
    expires: float = 0


class ShownNetwork(Shown, frozen=True, kw_only=True, tag="network"):
    """A network."""

    stack: str = ""
    subnet: str = ""
    is_ingress: bool = False
    is_encrypted: bool = False
    message: str = ""


class ShownFile(Shown, frozen=True, kw_only=True, tag="file"):
    """A config or a secret, without its content."""

    is_secret: bool = False
    stack: str = ""
    created: float = 0


class ShownEvent(Shown, frozen=True, kw_only=True, tag="event"):
    """A change in words. `about` is the kind of the object, `ref` its id."""

    time: float
    about: str
    ref: str
    what: str
    is_bad: bool = False
    service: str = ""
    node: str = ""


def has_process(task: Task) -> bool:
    """Return whether a task is running on a reachable node and is not being stopped."""
    is_started = not task.is_terminal and task.status.state not in STARTING
    return is_started and task.lost_ns is None and task.is_wanted


def is_serving(task: Task) -> bool:
    """Return whether a task is running and healthy."""
    return has_process(task) and task.status.is_healthy


def look_of(task: Task) -> str:
    """The shape of a task's cell; see `ShownTask`."""
    state = task.status.state
    if state in FAILURES:
        return "failed"
    if task.is_terminal:
        return "done"
    if task.lost_ns is not None:
        return "lost"
    if not task.is_wanted:
        return "stopping"
    if state in STARTING:
        is_waiting = task.node_id is None or task.desired_state is DesiredState.READY
        return "waiting" if is_waiting else "starting"
    return "running" if task.status.is_healthy else "unhealthy"


def of_task(task: Task) -> ShownTask:
    """A task."""
    status_ns = task.ended_ns or task.healthy_ns or task.status.since_ns or task.created_ns
    return ShownTask(
        id=task.id,
        name=task.name,
        service=task.service_id,
        look=look_of(task),
        node=task.node_id or "",
        revision=task.revision,
        since=seconds(status_ns),
        error=task.status.error,
        is_at_work=task.is_at_work,
    )


def of_node(node: Node, manager: ManagerView | None) -> ShownNode:
    """A node, and what it is to the database."""
    has = node.description
    return ShownNode(
        id=node.id,
        name=node.name,
        state=node.state.value,
        availability=node.availability.value,
        jobs_end=seconds(node.jobs_end_ns or 0),
        is_manager=node.role is NodeRole.MANAGER,
        runs_tasks=node.runs_tasks,
        message=node.message,
        address=has.address or node.control_address.rpartition(":")[0],
        system=f"{has.os}/{has.arch}".strip("/"),
        engines=has.engines,
        memory_bytes=has.memory_bytes,
        cpus=has.cpu_nano / 1e9,
        labels=dict(node.labels),
        duplicates=tuple(duplicate.label for duplicate in node.duplicates),
        manager=None
        if manager is None
        else ShownManager(
            role=manager.role.value, is_reachable=manager.is_reachable, lag=manager.lag or 0
        ),
        disk_alert=has.disk_alert,
        is_disk_full=bool(has.disk_problem) or has.is_engine_disk_full,
    )


def of_service(view: ServiceView, tasks: list[Task], stack: str, colour: int) -> ShownService:
    """A service with its progress. `tasks` are those that have not ended."""
    service = view.service
    look, words = state.of_service(view)
    ports = tuple(
        ShownPort(
            target=port.target,
            published=port.published or 0,
            protocol=port.protocol.value,
            is_host=port.mode is PortMode.HOST,
        )
        for port in service.shown_ports
    )
    return ShownService(
        id=service.id,
        name=service.name,
        look=look,
        words=words,
        stack=stack,
        colour=colour,
        mode=service.spec.mode.value,
        image=service.spec.task.run.image,
        running=view.running,
        desired=view.desired,
        revision=service.revision,
        task_revision=service.task_revision,
        ports=ports,
        hosts=tuple(dict.fromkeys(route.host for route in service.spec.routes)),
        update=_update(view, tasks),
    )


def _update(view: ServiceView, tasks: list[Task]) -> ShownUpdate | None:
    service = view.service
    update = service.update
    if update is None or not (update.state.is_active or update.state.is_paused):
        return None
    done = {
        task.run_slot
        for task in tasks
        if task.revision == service.task_revision and look_of(task) == "running"
    }
    return ShownUpdate(
        state=update.state.value,
        revision=update.revision,
        base=update.base_revision,
        done=len(done),
        total=view.desired,
        failed=update.failed_slots,
    )


def of_stack(row: Stack, view: StackView | None) -> ShownStack:
    """Return the document for a stack. It has no status until the manager's `view` is read."""
    look, words = ("", "") if view is None else status_line(view)
    return ShownStack(
        id=row.id,
        name=row.name,
        look=look,
        words=words,
        revision=row.revision,
        verdict="" if view is None else view.verdict.value,
        services=len(row.spec.services if view is None else view.services),
        updated=seconds(row.updated_ns),
        expires=seconds(row.expires_ns or 0),
    )


def of_other(row: AnyRow, stack: str) -> Shown | None:
    """A network, a config or a secret; None for other objects."""
    if isinstance(row, Network):
        return ShownNetwork(
            id=row.id,
            name=row.name,
            stack=stack,
            subnet=", ".join(row.subnets),
            is_ingress=row.is_ingress,
            is_encrypted=row.spec.is_encrypted,
            message=row.message,
        )
    if isinstance(row, Config | SecretView):
        return ShownFile(
            id=row.id,
            name=row.name,
            is_secret=isinstance(row, SecretView),
            stack=row.stack,
            created=seconds(row.created_ns),
        )
    return None


def of_event(change: Change, number: int) -> ShownEvent:
    """A change in words; the `number` distinguishes those of one version."""
    return ShownEvent(
        id=f"event-{change.version}-{number}",
        name=change.name,
        time=change.time,
        about=change.kind,
        ref=change.id,
        what=change.what,
        is_bad=change.is_bad,
        service=change.service or "",
        node=change.node or "",
    )


def seconds(time_ns: int) -> float:
    """A wall time in seconds."""
    return round(time_ns / SECOND_NS, 3)
