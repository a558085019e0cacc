"""Text for `service inspect --pretty` and `node inspect --pretty`."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator

from skep.cli.views.network_text import ClusterObjects, Line, label_lines, service_lines
from skep.domain.base import SECOND_NS
from skep.domain.members import drain_timeout_ns
from skep.domain.messages.control import ServiceView
from skep.domain.messages.managers import ListManagersResponse
from skep.domain.options.affinity import format_rules
from skep.domain.options.ports import format_exposed_port
from skep.domain.options.values import duration_text, size_text
from skep.domain.rows.nodes import Node, NodeRole
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.problems import Phase
from skep.domain.rows.updates import UpdateStatus
from skep.domain.spec.imagename import with_digest
from skep.domain.spec.jobs import JobStatus
from skep.domain.spec.routing import routing_of
from skep.domain.spec.service import (
    DEFAULT_STOP_SIGNAL,
    DOCKER,
    HealthCheck,
    Resources,
    ServiceMode,
    ServiceSpec,
    UpdatePolicy,
)
from skep.explain import canary, datapaths, jobs, outages, state
from skep.explain.autoscale import describe_autoscaling
from skep.explain.devices import list_device_states
from skep.explain.diff import IMAGE_DEFAULT, backup_fields, container_fields, health_test
from skep.explain.host_networks import describe_conflicts
from skep.explain.images import describe_cached, list_cache_warnings
from skep.explain.interruptions import describe_policy
from skep.explain.listening import describe_unused_ports
from skep.explain.text import ago, printable
from skep.listing.services import ports_text

DATA_PLANES = {
    "kernel": "kernel: networks are isolated from each other",
    "relay": "relay: name resolution is scoped by network, but all tasks can reach each other",
}
STATES = {
    "updating": "updating",
    "paused": "paused",
    "completed": "completed",
    "rollback_started": "rolling back",
    "rollback_paused": "rollback paused",
    "rollback_completed": "rolled back",
}


def text_of(lines: Iterable[Line]) -> str:
    """Join lines into text, omitting lines without a value."""
    return "\n".join(_text(*line) for line in lines if line[2] is not None)


def _text(indent: int, name: str, value: str | None) -> str:
    head = f"{' ' * indent}{name}:"
    return f"{head.ljust(24)} {printable(value)}".rstrip() if value else head


def service_text(view: ServiceView, objects: ClusterObjects) -> str:
    """Format a service for --pretty."""
    return text_of(_service(view, objects))


def _service(view: ServiceView, objects: ClusterObjects) -> Iterator[Line]:
    service, spec = view.service, view.service.spec
    yield 0, "ID", service.id
    yield 0, "Name", service.name
    yield from label_lines("Labels", spec.labels)
    yield 0, "Service Mode", spec.mode.value.capitalize()
    if spec.has_members:
        yield 1, "Members", "yes"
    if spec.task.run.leader is not None:
        yield 1, "Leader check", health_test(spec.task.run.leader.test)
        yield 1, "Leader", f"{spec.name}.{view.leader_slot}" if view.leader_slot else "none"
    is_done = view.phase is Phase.COMPLETED
    count = f"{view.completed} completed" if is_done else f"{view.running} running"
    if spec.mode.is_counted:
        yield 1, "Replicas", f"{spec.replicas} ({count})"
    else:
        yield 1, "Nodes", f"{view.completed if is_done else view.desired} ({count})"
    if spec.autoscale is not None:
        yield 1, "Autoscaling", describe_autoscaling(spec.autoscale)
    if service.job is not None:
        yield from _job(service, service.job)
    if spec.backup is not None:
        settings = ((key.partition(".")[2] or "enabled", text) for key, text in backup_fields(spec))
        yield from label_lines("Backup", tuple(settings))
    yield 0, "Revision", str(service.revision)
    for problem in (*state.problems(view), *view.path_problems, describe_unused_ports(view)):
        if problem:
            yield 0, "Problem", problem
    yield from ((0, "Image copies", describe_cached(image)) for image in view.cached_images)
    yield from ((0, "Warning", text) for text in list_cache_warnings(view.cached_images))
    if service.update is not None:
        yield from _update(service.update)
        yield (
            1,
            "Release",
            canary.describe_progress(service) or canary.describe_verdict(service) or None,
        )
        # Slots of a global service are unnamed, and the message already lists their nodes.
        if spec.mode is ServiceMode.REPLICATED:
            yield 1, "Failed slots", ", ".join(map(str, service.update.failed_slots)) or None
    if service.job is None:
        context = (spec, objects.tasks_of(service.id), objects.nodes)
        words = describe_policy(spec.update, *context)
        yield from _policy("UpdateConfig", spec.update, *words)
        yield 1, "Strategy", canary.describe_strategy(spec) or None
        yield 1, "Test host", spec.canary.test_host or None
        words = describe_policy(spec.rollback, *context, is_rollback=True)
        yield from _policy("RollbackConfig", spec.rollback, *words)
    yield from _task(spec)
    yield from service_lines(view, objects)
    yield 0, "Ports", ports_text(service.effective_ports) or None
    yield 0, "Exposed", ", ".join(map(format_exposed_port, spec.exposed)) or None
    yield 0, "Hosts", ", ".join(routing_of(spec).hosts) or None


def _job(service: Service, job: JobStatus) -> Iterator[Line]:
    spec = service.spec
    yield 1, "Max concurrent", None if spec.max_concurrent is None else str(spec.max_concurrent)
    if spec.schedule is not None and spec.is_scheduled:
        yield 1, "Schedule", f"{spec.schedule.cron} {spec.schedule.zone}"
        yield 1, "Concurrency", spec.schedule.overlap.value
    yield 1, "Next", jobs.next_text(service)
    run = service.latest_run
    yield 1, "Last", jobs.state_text(run) if run else None


def node_text(node: Node, managers: ListManagersResponse, tasks: Iterable[Task]) -> str:
    """Format a node for --pretty."""
    return text_of(_node(node, managers, tasks))


def _node(node: Node, managers: ListManagersResponse, tasks: Iterable[Task]) -> Iterator[Line]:
    description, role = node.description, node.role.value
    reachable = [view.node_id for view in managers.managers if view.is_reachable]
    if node.role is NodeRole.MANAGER and node.id == managers.leader_id:
        role += ", leader"
    elif node.role is NodeRole.MANAGER and node.id not in reachable:
        role += ", unreachable"
    yield 0, "ID", node.id
    yield 0, "Name", node.name
    yield 0, "Hostname", description.hostname
    yield from label_lines("Labels", node.labels)
    yield 0, "Role", role
    yield 0, "State", node.status
    yield 0, "Message", node.message or None
    yield 0, "Availability", node.availability.value if node.runs_tasks else "runs no tasks"
    yield (
        0,
        "Node timeout",
        f"{node.node_timeout_ns / SECOND_NS:g}s" if node.node_timeout_ns else None,
    )
    yield 0, "Address", description.address or node.control_address
    if (location := node.mesh_location) is not None:
        yield 0, "Public address", ", ".join(location.public_addresses) or "none; it dials out"
        yield 0, "Site", location.site or None
        yield 0, "Relay", "yes" if node.is_relay else None
    for duplicate in node.duplicates:
        yield 0, "Duplicate", f"{duplicate.label}, detected {ago(duplicate.seen_at_ns / SECOND_NS)}"
    yield 0, "Platform", "/".join(part for part in (description.os, description.arch) if part)
    if description.cpu_nano or description.memory_bytes:
        amounts = (
            f"{description.cpu_nano / 1e9:g} CPUs, {description.memory_bytes / 2**30:.1f}G of "
            "memory"
        )
        yield 0, "Resources", amounts
    if devices := list_device_states(description.inventory, tasks):
        yield 0, "Devices", ""
        yield from ((1, device.label, device.text) for device in devices)
    yield from ((0, "Device warning", text) for text in description.inventory.warnings)
    yield 0, "Engines", ", ".join(description.engines) or None
    yield 0, "Data plane", DATA_PLANES.get(description.plane, description.plane) or None
    yield 0, "Ingress address", node.ingress_address or None
    for text in datapaths.describe_node(node):
        yield 0, "Data path", f"{datapaths.summarize_node(node)}: {text}"
    yield 0, "Outages", "; ".join(outages.describe_node(node)) or None
    yield 0, "Conflicts", "; ".join(describe_conflicts(node)) or None
    yield 0, "Disk", description.disk_alert or None
    yield from label_lines("Notes", description.attributes)


def _update(update: UpdateStatus) -> Iterator[Line]:
    yield 0, "UpdateStatus", ""
    yield 1, "State", STATES[update.state.value]
    yield 1, "Started", ago(update.started_at_ns / SECOND_NS)
    if update.finished_at_ns is not None:
        ended = "Paused" if "paused" in update.state.value else "Completed"
        yield 1, ended, ago(update.finished_at_ns / SECOND_NS)
    yield 1, "Message", str(update.message) or None


def _policy(name: str, policy: UpdatePolicy, order: str, action: str) -> Iterator[Line]:
    yield 0, name, ""
    yield 1, "Parallelism", str(policy.parallelism) if policy.parallelism else "all at once"
    yield 1, "Delay", duration_text(policy.delay_ns)
    yield 1, "On failure", action
    yield 1, "Monitoring period", duration_text(policy.monitor_ns)
    yield 1, "Max failure ratio", f"{policy.max_failure_ratio:g}"
    yield 1, "Order", order
    yield 1, "Healthy deadline", duration_text(policy.healthy_deadline_ns)


def _task(spec: ServiceSpec) -> Iterator[Line]:
    task = spec.task
    run, restart, placement = task.run, task.restart, task.placement
    default_signal = IMAGE_DEFAULT if task.engine == DOCKER else DEFAULT_STOP_SIGNAL
    yield 0, "Task", ""
    yield 1, "Image", with_digest(run.image, run.image_digest) or None
    yield 1, "Entrypoint", shlex.join(run.command) or None
    yield 1, "Command", shlex.join(run.args) or None
    yield 1, "Env", " ".join(shlex.quote(f"{key}={value}") for key, value in run.env) or None
    yield 1, "Working dir", run.working_dir or None
    yield 1, "User", run.user or None
    yield (
        1,
        "Stop",
        f"{run.stop_signal or default_signal}, {duration_text(run.stop_grace_ns)} grace period",
    )
    drain = duration_text(drain_timeout_ns(spec))
    yield 1, "Drain", f"up to {drain} for in-flight requests before stopping"
    if task.stop_after_disconnect_ns is not None:
        yield 1, "On disconnect", f"stop after {duration_text(task.stop_after_disconnect_ns)}"
    if run.health is not None:
        yield 1, "Health check", _health(run.health, "unhealthy")
    if run.ready is not None:
        yield 1, "Readiness check", _health(run.ready, "not ready")
    if run.safe_to_stop is not None:
        yield 1, "Safe-to-stop check", health_test(run.safe_to_stop.test)
    for name, hooks in (
        ("Before start", run.pre_start),
        ("After start", run.post_start),
        ("Before stop", run.pre_stop),
    ):
        yield (
            1,
            name,
            ", then ".join(shlex.join(hook.command) or IMAGE_DEFAULT for hook in hooks) or None,
        )
    attempts = f", {restart.max_attempts} attempts" if restart.max_attempts is not None else ""
    window = f" in {duration_text(restart.window_ns)}" if restart.window_ns is not None else ""
    when = restart.condition.value.replace("_", "-")
    yield 1, "Restart", f"{when}, after {duration_text(restart.delay_ns)}{attempts}{window}"
    for name, amounts in (("Limits", task.limits), ("Reservations", task.reservations)):
        if amounts != Resources():
            yield 1, name, _amounts(amounts)
    yield 1, "Constraints", ", ".join(placement.constraints) or None
    yield 1, "Spread over", ", ".join(placement.preferences) or None
    yield 1, "Affinity", format_rules(placement.affinity) or None
    if placement.max_replicas_per_node is not None:
        yield 1, "Max per node", str(placement.max_replicas_per_node)
    container_settings = list(container_fields(spec))
    if container_settings:
        yield 1, "Container", ""
        yield from ((2, name, value) for name, value in container_settings)


def _health(health: HealthCheck, failed: str) -> str:
    if health.test == ("NONE",):
        return "none"
    timing = f"every {duration_text(health.interval_ns)}, {failed} after {health.retries} failures"
    return f"{health_test(health.test)}, {timing}"


def _amounts(amounts: Resources) -> str:
    parts = []
    if amounts.cpu_nano is not None:
        parts.append(f"{amounts.cpu_nano / 1e9:g} CPUs")
    if amounts.memory_bytes is not None:
        parts.append(f"{size_text(amounts.memory_bytes)} of memory")
    if amounts.pids is not None:
        parts.append(f"{amounts.pids} processes")
    return ", ".join(parts)
