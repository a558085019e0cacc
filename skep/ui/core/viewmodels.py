"""View models: the documents sent to browsers, one for each object in the UI.

Default values are omitted from the JSON. Times are Unix times in seconds.
"""

from __future__ import annotations

import re

import msgspec

from skep.domain.base import SECOND_NS
from skep.domain.messages.control import ServiceView, StackStatus, StackView
from skep.domain.messages.files import SecretView
from skep.domain.messages.managers import ManagerView
from skep.domain.rows.nodes import Node, NodeRole
from skep.domain.rows.objects import Config, Network, Task
from skep.domain.rows.problems import Phase
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import FAILURES, STARTING, DesiredState
from skep.domain.spec.service import PortMode
from skep.domain.tasktext import Text
from skep.explain import datapaths, image_checks, outages, state
from skep.explain.canary import describe_release
from skep.explain.changes import AnyRow, Change
from skep.explain.checks import describe_unknown
from skep.explain.conditions import describe_status
from skep.explain.host_networks import describe_conflicts
from skep.explain.instances import describe_wait, is_incomplete
from skep.explain.stacks import status_line


class ViewModel(
    msgspec.Struct,
    frozen=True,
    kw_only=True,
    omit_defaults=True,
    tag_field="kind",
    gc=False,
):
    """Base class of all documents. `id` is the object's ID, except for the cluster and events."""

    id: str
    name: str = ""


class ClusterModel(ViewModel, frozen=True, kw_only=True, tag="cluster"):
    """Cluster status. If `trouble` is set, it explains why the other documents may be stale."""

    leader: str = ""
    release: str = ""
    trouble: str = ""


class ManagerModel(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A node's manager status. `lag` is its replication lag in log entries."""

    role: str
    is_reachable: bool = False
    lag: int = 0


class NodeModel(ViewModel, frozen=True, kw_only=True, tag="node"):
    """The view model of a node.

    `state` is `Node.status`, and `availability` is an `Availability` value.
    """

    state: str
    availability: str = "active"
    jobs_end: float = 0
    """Deadline for running jobs to finish while the node is draining."""
    is_manager: bool = False
    runs_tasks: bool = True
    message: str = ""
    address: str = ""
    system: str = ""
    engines: tuple[str, ...] = ()
    memory_bytes: int = 0
    disk_bytes: int = 0
    cpus: float = 0
    labels: dict[str, str] = {}
    manager: ManagerModel | None = None
    duplicates: tuple[str, ...] = ()
    outage: str = ""
    """A few words for the node's unavailable components."""
    outage_details: tuple[str, ...] = ()
    conflicts: tuple[str, ...] = ()
    """Describes the machine's networks that overlap Skep's routes."""
    disk_alert: str = ""
    """Describes the disks that are full or nearly full."""
    is_disk_full: bool = False
    path_problems: tuple[str, ...] = ()
    """Describes the node's failed data paths."""
    is_isolated: bool = False


class TaskModel(ViewModel, frozen=True, kw_only=True, tag="task"):
    """The view model of a running, pending or recently failed task."""

    service: str
    look: str
    """Display state, which selects the shape of the task's cell: running, unhealthy, unready,
    unknown (its health), starting, waiting (unassigned, or not yet allowed to start), stopping,
    lost (its node is down), failed, or done.
    """
    node: str = ""
    revision: int = 0
    since: float = 0
    error: str = ""
    is_at_work: bool = False
    """Whether the task is a running job."""


class PortModel(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A published port. A host-mode port is open only on nodes that run the service's tasks."""

    target: int
    published: int = 0
    protocol: str = "tcp"
    is_host: bool = False


class UpdateModel(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An update that is in progress or paused.

    `done` of `total` slots have a healthy task at the target revision.
    """

    state: str
    revision: int
    base: int
    done: int = 0
    total: int = 0
    failed: tuple[int, ...] = ()
    canary: str = ""
    """The share of the traffic that a canary or blue-green release receives."""


class ServiceModel(ViewModel, frozen=True, kw_only=True, tag="service"):
    """The view model of a service, including its status."""

    look: str
    """Severity of the status: "good", "busy", "warning", "bad", or "" if it has finished."""
    words: str
    """The status text."""
    stack: str = ""
    colour: int = 0
    """Color index, unique in the cluster until the palette is exhausted."""
    mode: str = ""
    image: str = ""
    image_state: str = ""
    """Whether the image is "up to date", "outdated", "unknown" or "not checked"."""
    image_mark: str = ""
    image_details: str = ""
    image_checked: float = 0
    """Time of the last successful check."""
    running: int = 0
    desired: int = 0
    count: str = ""
    """The task count for display, such as "2/3"."""
    revision: int = 1
    task_revision: int = 1
    ports: tuple[PortModel, ...] = ()
    hosts: tuple[str, ...] = ()
    update: UpdateModel | None = None


class NodeUsageModel(ViewModel, frozen=True, kw_only=True, tag="node_usage"):
    """A node's resource usage. The ID is the node's ID followed by "/usage"."""

    cpu: float = 0
    """CPU cores in use."""
    memory: int = 0
    """Memory in use, in bytes."""
    disk_used: int = 0
    """Bytes in use on the disk that holds task data."""


class ServiceUsageModel(ViewModel, frozen=True, kw_only=True, tag="service_usage"):
    """A service's resource usage. The ID is the service's ID followed by "/usage"."""

    connections: float = 0
    """Connections per second to published ports."""
    errors: float = 0
    """Failed connections per second to published ports."""
    cpu: float = 0
    """CPU cores in use."""
    memory: int = 0
    """Memory in use, in bytes."""


class StackModel(ViewModel, frozen=True, kw_only=True, tag="stack"):
    """The view model of a stack. `look` and `words` describe its status, as in `ServiceModel`."""

    look: str
    words: str
    verdict: str = ""
    """The value of the manager's `StackVerdict`."""
    revision: int = 1
    services: int = 0
    updated: float = 0
    expires: float = 0
    """Time at which a preview stack is removed."""
    is_releasing: bool = False
    is_rolled_back: bool = False
    """Whether its latest release has failed, and was rolled back."""


class NetworkModel(ViewModel, frozen=True, kw_only=True, tag="network"):
    """The view model of a network."""

    stack: str = ""
    subnet: str = ""
    is_ingress: bool = False
    is_encrypted: bool = False
    message: str = ""


class FileModel(ViewModel, frozen=True, kw_only=True, tag="file"):
    """The view model of a config or secret, without its content."""

    is_secret: bool = False
    stack: str = ""
    created: float = 0


class EventModel(ViewModel, frozen=True, kw_only=True, tag="event"):
    """A timeline event. `object_kind` is the kind of the affected object and `ref` is its ID."""

    time: float
    object_kind: str
    ref: str
    message: str
    is_failure: bool = False
    service: str = ""
    node: str = ""


def has_process(task: Task) -> bool:
    """Return whether a task is running on a reachable node and is not being stopped."""
    return task.status.is_up and task.lost_at_ns is None and task.is_wanted


def is_serving(task: Task) -> bool:
    """Return whether a task is running, healthy and ready."""
    return has_process(task) and task.is_available


def display_state(task: Task) -> str:
    """Return a task's display state. See `TaskModel.look`."""
    state = task.status.state
    if state in FAILURES:
        return "failed"
    if task.is_terminal:
        return "done"
    if task.lost_at_ns is not None:
        return "lost"
    if not task.is_wanted:
        return "stopping"
    if describe_unknown(task.status):
        return "unknown"
    if task.status.is_unready or is_incomplete(task):
        return "unready"
    if state in STARTING and not task.status.is_up:
        is_waiting = task.node_id is None or task.desired_state is DesiredState.READY
        return "waiting" if is_waiting else "starting"
    return "running" if task.status.is_healthy else "unhealthy"


def build_task(task: Task) -> TaskModel:
    """Build the document for a task."""
    status_ns = (
        task.finished_at_ns or task.healthy_at_ns or task.status.since_ns or task.created_at_ns
    )
    error = describe_status(task.status) if task.status.is_unready else task.status.error
    return TaskModel(
        id=task.id,
        name=task.name,
        service=task.service_id,
        look=display_state(task),
        node=task.node_id or "",
        revision=task.revision,
        since=to_seconds(status_ns),
        error=str(describe_unknown(task.status) or describe_wait(task) or error),
        is_at_work=task.is_active_job_task,
    )


def build_node(node: Node, manager: ManagerView | None) -> NodeModel:
    """Build the document for a node, including its manager status."""
    description = node.description
    return NodeModel(
        id=node.id,
        name=node.name,
        state=node.status,
        availability=node.availability.value,
        jobs_end=to_seconds(node.jobs_end_at_ns or 0),
        is_manager=node.role is NodeRole.MANAGER,
        runs_tasks=node.runs_tasks,
        message=node.message,
        address=description.address or node.control_address.rpartition(":")[0],
        system=f"{description.os}/{description.arch}".strip("/"),
        engines=description.engines,
        memory_bytes=description.memory_bytes,
        disk_bytes=description.disk_bytes,
        cpus=description.cpu_nano / 1e9,
        labels=dict(node.labels),
        duplicates=tuple(duplicate.label for duplicate in node.duplicates),
        manager=None
        if manager is None
        else ManagerModel(
            role=manager.role.value, is_reachable=manager.is_reachable, lag=manager.lag or 0
        ),
        path_problems=datapaths.describe_node(node),
        is_isolated=node.is_isolated,
        outage=outages.summarize_node(node),
        outage_details=outages.describe_node(node),
        conflicts=describe_conflicts(node),
        disk_alert=description.disk_alert,
        is_disk_full=bool(description.disk_problem) or description.is_engine_disk_full,
    )


def build_service(view: ServiceView, tasks: list[Task], stack: str, color: int) -> ServiceModel:
    """Build the document for a service from its status and its non-terminal tasks."""
    service, image = view.service, view.image_status
    look, words = _restate(*state.status_line(view))
    count = "done" if view.phase is Phase.COMPLETED else state.count_text(view)
    if view.phase is Phase.WAITING and service.spec.schedule is not None:
        count = "idle"
    ports = tuple(
        PortModel(
            target=port.target,
            published=port.published or 0,
            protocol=port.protocol.value,
            is_host=port.mode is PortMode.HOST,
        )
        for port in service.effective_ports
    )
    return ServiceModel(
        id=service.id,
        name=service.name,
        look=look,
        words=words,
        stack=stack,
        colour=color,
        mode=service.spec.mode.value,
        image=service.spec.task.run.image,
        image_state=image_checks.get_label(image) if image else "",
        image_mark=image_checks.get_mark(image) if image else "",
        image_details=image_checks.describe_details(image, service.auto_update) if image else "",
        image_checked=to_seconds(image.checked_at_ns) if image else 0,
        running=view.running,
        desired=view.desired,
        count=count,
        revision=service.revision,
        task_revision=service.task_revision,
        ports=ports,
        hosts=tuple(dict.fromkeys(route.host for route in service.spec.routes)),
        update=_build_update(view, tasks),
    )


def _restate(look: str, words: str) -> tuple[str, str]:
    """Adapt the severity and the text of a status line to readers who do not use the CLI."""
    title, separator, reason = words.partition(": ")
    if title.endswith("rolled back") and look == "busy":
        look = "warning"
    title = "Failing" if (look, title) == ("bad", "Converging") else title
    return look, title.replace("Converged", "Healthy") + separator + shorten_failure(reason)


def shorten_failure(reason: Text) -> str:
    """Return the reason for a failed update without Swarm's phrase and the task's ID."""
    return re.sub(r"(\S+: )?failure or early termination of task (\S+) \(\w+\)", r"\2", str(reason))


def _build_update(view: ServiceView, tasks: list[Task]) -> UpdateModel | None:
    service = view.service
    update = service.update
    if update is None or not (update.state.is_active or update.state.is_paused):
        return None
    done = {
        task.run_slot
        for task in tasks
        if task.revision == service.task_revision and display_state(task) == "running"
    }
    return UpdateModel(
        state=update.state.value,
        revision=update.revision,
        base=update.base_revision,
        done=len(done),
        total=view.desired,
        failed=update.failed_slots,
        canary=describe_release(service).partition("; ")[0],
    )


def build_stack(row: Stack, view: StackView | None) -> StackModel:
    """Build the document for a stack. Its status is empty until `view` is available."""
    look, words = ("", "") if view is None else _restate(*status_line(view))
    return StackModel(
        id=row.id,
        name=row.name,
        look=look,
        words=words,
        revision=row.revision,
        verdict="" if view is None else view.verdict.value,
        services=len(row.spec.services if view is None else view.services),
        updated=to_seconds(row.updated_at_ns),
        expires=to_seconds(row.expires_at_ns or 0),
        is_releasing=row.update is not None and row.update.state.is_active,
        is_rolled_back=view is not None and view.status is StackStatus.ROLLED_BACK,
    )


def build_resource(row: AnyRow, stack: str) -> ViewModel | None:
    """Build the document for a network, config or secret. Return None for other objects."""
    if isinstance(row, Network):
        return NetworkModel(
            id=row.id,
            name=row.name,
            stack=stack,
            subnet=", ".join(row.subnets),
            is_ingress=row.is_ingress,
            is_encrypted=row.spec.is_encrypted,
            message=row.message,
        )
    if isinstance(row, Config | SecretView):
        return FileModel(
            id=row.id,
            name=row.name,
            is_secret=isinstance(row, SecretView),
            stack=row.stack,
            created=to_seconds(row.created_at_ns),
        )
    return None


def build_event(change: Change, number: int) -> EventModel:
    """Build the document for an event. `number` distinguishes events with the same version."""
    return EventModel(
        id=f"event-{change.version}-{number}",
        name=change.name,
        time=change.time,
        object_kind=change.kind,
        ref=change.id,
        message=change.message,
        is_failure=change.is_failure,
        service=change.service or "",
        node=change.node or "",
    )


def to_seconds(time_ns: int) -> float:
    """Convert a wall-clock time to seconds, rounded to milliseconds."""
    return round(time_ns / SECOND_NS, 3)
