"""Prometheus metrics of a manager, collected at scrape time."""

from __future__ import annotations

import os
import time
from collections import Counter
from collections.abc import Iterable
from pathlib import Path

from prometheus_client import Gauge, Histogram
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import REGISTRY, Collector

from skep.domain.rows.backups import BackupSeries, BackupSettings
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.jobs import JobStatus
from skep.domain.spec.service import ServiceMode
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.orchestrator.core.slots import is_live, is_running
from skep.manager.server.node import ManagerNode

_LATENCY_BUCKETS = (0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0)
_SCHEDULING_BUCKETS = (0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 30.0, 60.0)

COMMIT = Histogram(
    "skep_raft_commit_seconds",
    "Time from a Raft proposal to its response.",
    buckets=_LATENCY_BUCKETS,
)
FSYNC = Histogram(
    "skep_raft_fsync_seconds",
    "Duration of one fsync of the Raft journal.",
    buckets=_LATENCY_BUCKETS,
)
SCHEDULING = Histogram(
    "skep_scheduling_delay_seconds",
    "Time from task creation until the task is running.",
    buckets=_SCHEDULING_BUCKETS,
)


LOCKED = Gauge(
    "skep_manager_locked", "1 while the manager is locked and waiting for the unlock key."
)


_FAILED = (TaskState.FAILED, TaskState.REJECTED)


class ManagerCollector(Collector):
    """A Prometheus collector for metrics derived from the manager's state."""

    def __init__(self, node: ManagerNode) -> None:
        self._node = node
        node.raft.stats.on_commit_s = COMMIT.observe
        previous_callback = node.raft.stats.on_fsync_s

        def on_fsync(seconds: float) -> None:
            FSYNC.observe(seconds)
            previous_callback(seconds)

        node.raft.stats.on_fsync_s = on_fsync
        node.components.on_scheduled_s = SCHEDULING.observe

    def collect(self) -> Iterable[Metric]:
        """Yield the current value of every metric."""
        raft, components, tables = self._node.raft, self._node.components, self._node.store.tables
        yield _gauge(
            "skep_raft_is_leader", "1 if this manager is the Raft leader.", float(raft.is_leader)
        )
        yield _gauge("skep_raft_term", "Current Raft term.", raft.term)
        yield _gauge(
            "skep_raft_commit_index", "Index of the last committed log entry.", raft.commit_index
        )
        yield _gauge(
            "skep_raft_applied_index", "Index of the last applied log entry.", raft.applied_index
        )
        yield _gauge("skep_raft_last_index", "Index of the last entry in the log.", raft.last_index)
        free = raft.stats.disk_free_bytes
        yield _gauge(
            "skep_raft_disk_free_bytes", "Free disk space available to the database.", free
        )
        window = self._node.store.window.size_bytes
        yield _gauge(
            "skep_watch_window_bytes", "Size of the changes retained for resuming watches.", window
        )
        tasks = GaugeMetricFamily("skep_tasks", "Tasks by observed state.", labels=["state"])
        all_tasks, services = tuple(tables.all(Task)), tuple(tables.all(Service))
        counts = Counter(task.status.state for task in all_tasks)
        for state in TaskState:
            tasks.add_metric([state.value], counts[state])
        yield tasks
        nodes = GaugeMetricFamily(
            "skep_nodes", "Nodes by role and state.", labels=["role", "state"]
        )
        node_counts = Counter(
            (node.role.value, node.state.value) for node in tuple(tables.all(Node))
        )
        for (role, state_name), count in sorted(node_counts.items()):
            nodes.add_metric([role, state_name], count)
        yield nodes
        yield _failed_paths(tuple(tables.all(Node)))
        yield _outages(tuple(tables.all(Node)))
        yield from service_task_metrics(services, all_tasks)
        yield _last_runs(services)
        yield autoscaling_metric(services)
        yield from canary_metrics(services)
        yield _sleeping(services)
        yield from certificate_metrics(tables)
        yield from backup_metrics(tables, time.time_ns())
        dispatcher = self._node.leader.dispatcher
        count = 0 if dispatcher is None else dispatcher.session_count
        yield _gauge("skep_sessions", "Worker sessions connected to this manager.", count)
        netproxy_count = len(self._node.endpoints.list_netproxies())
        yield _gauge("skep_netproxies", "Netproxies connected to this manager.", netproxy_count)
        depth = GaugeMetricFamily(
            "skep_actor_queue_depth", "Messages queued in an actor's mailbox.", labels=["actor"]
        )
        for mailbox in components.mailboxes:
            depth.add_metric([mailbox.name], len(mailbox))
        yield depth
        restarts = CounterMetricFamily(
            "skep_actor_restarts", "Actor restarts in the current term.", labels=["actor"]
        )
        for name, times in components.restarts.items():
            restarts.add_metric([name], times)
        yield restarts


def _failed_paths(nodes: Iterable[Node]) -> Metric:
    gauge = GaugeMetricFamily(
        "skep_node_failed_paths",
        "Peers that a node cannot exchange traffic with, or only with packet loss.",
        labels=["node", "transport", "state", "direction"],
    )
    for node in nodes:
        for fault in node.current_path_faults:
            kinds = fault.transport.value, fault.state.value, fault.direction.value
            gauge.add_metric([node.name, *kinds], fault.peer_count)
    return gauge


def _outages(nodes: Iterable[Node]) -> Metric:
    gauge = GaugeMetricFamily(
        "skep_node_outage",
        "1 for each unavailable component of a node.",
        labels=["node", "component"],
    )
    for node in nodes:
        for outage in node.current_outages:
            gauge.add_metric([node.name, outage.component], 1)
    return gauge


def service_task_metrics(services: Iterable[Service], tasks: Iterable[Task]) -> Iterable[Metric]:
    """Return gauges of the desired, running and unready tasks of each service, excluding jobs.

    A running count below the desired count means that tasks are failing or cannot be scheduled.
    """
    latest: dict[tuple[str, int], Task] = {}
    running: set[tuple[str, int]] = set()
    unready: Counter[str] = Counter()
    retained = (task for task in tasks if task.desired_state is not DesiredState.REMOVE)
    services = tuple(services)
    # A canary without traffic must not hide an outage of the stable revision.
    idle = {row.id: row for row in services if row.canary and not row.canary.share}
    for task in sorted(retained, key=lambda task: task.created_at_ns):
        if task.service_id in idle and idle[task.service_id].is_canary_task(task):
            continue
        slot = (task.service_id, task.slot)
        latest[slot] = task
        # During a handover, a slot has two tasks but counts once.
        if is_running(task):
            running.add(slot)
        elif is_live(task):
            unready[task.service_id] += 1
    # Completed tasks count as running, because a task that needed to run again would have been
    # replaced.
    running |= {slot for slot, task in latest.items() if task.status.state is TaskState.COMPLETE}
    # Tasks on drained nodes are shut down, whereas tasks that are no longer restarted have failed.
    slots = Counter(
        slot[0]
        for slot, task in latest.items()
        if task.is_wanted or slot in running or task.status.state in _FAILED
    )
    up = Counter(service_id for service_id, _ in running)
    desired = GaugeMetricFamily(
        "skep_service_tasks_desired", "Desired number of tasks.", labels=["service"]
    )
    running_gauge = GaugeMetricFamily(
        "skep_service_tasks_running",
        "Tasks that are running, healthy and ready, or have completed.",
        labels=["service"],
    )
    unready_gauge = GaugeMetricFamily(
        "skep_service_tasks_not_ready",
        "Tasks that fail their readiness check, or have unknown health.",
        labels=["service"],
    )
    for service in services:
        spec = service.spec
        if not spec.mode.is_job and not service.is_removing:
            count = slots[service.id] if spec.mode is ServiceMode.GLOBAL else spec.replicas
            desired.add_metric([service.name], count)
            running_gauge.add_metric([service.name], up[service.id])
            if spec.task.run.ready_check is not None or unready[service.id]:
                unready_gauge.add_metric([service.name], unready[service.id])
    return desired, running_gauge, unready_gauge


def autoscaling_metric(services: Iterable[Service]) -> Metric:
    """Return a gauge of whether each autoscaled service is prevented from scaling up or down."""
    gauge = GaugeMetricFamily(
        "skep_service_autoscaling_blocked",
        "Whether a limit prevents a needed scale-up, or missing data prevents a scale-down.",
        labels=["service", "direction"],
    )
    for service in services:
        if service.spec.autoscale is not None:
            status = service.autoscale
            gauge.add_metric([service.name, "up"], bool(status and status.limit))
            gauge.add_metric([service.name, "down"], bool(status and status.missing_data))
    return gauge


def canary_metrics(services: Iterable[Service]) -> Iterable[GaugeMetricFamily]:
    """Return the gauges of the canary and blue-green releases that are still undecided."""
    share = GaugeMetricFamily(
        "skep_service_canary_share_ratio",
        "Fraction of the traffic that is assigned to the new revision.",
        labels=["service"],
    )
    awaiting = GaugeMetricFamily(
        "skep_service_awaiting_promotion",
        "Whether a release is waiting for a user to promote or abort it.",
        labels=["service"],
    )
    for service in services:
        if service.canary is not None and service.canary.phase.is_undecided:
            share.add_metric([service.name], service.canary.share / 100)
            awaiting.add_metric([service.name], service.is_awaiting_promotion)
    return share, awaiting


def _sleeping(services: Iterable[Service]) -> Metric:
    gauge = GaugeMetricFamily(
        "skep_service_sleeping", "Whether the service has scaled to zero.", labels=["service"]
    )
    for service in services:
        if service.spec.can_sleep:
            gauge.add_metric([service.name], service.is_sleeping)
    return gauge


def _last_runs(services: Iterable[Service]) -> GaugeMetricFamily:
    """Return a gauge of each job's last finish time, labeled by outcome.

    It can be used to detect stalled or failing jobs.
    """
    gauge = GaugeMetricFamily(
        "skep_job_last_run_timestamp_seconds",
        "Finish time of the latest job run with the given final state.",
        labels=["service", "state"],
    )
    for service in services:
        finished_at = {run.state: run.finished_at_ns for run in (service.job or JobStatus()).runs}
        for state, finished_at_ns in finished_at.items():
            if finished_at_ns is not None:
                gauge.add_metric([service.name, state.value], finished_at_ns / 1e9)
    return gauge


def certificate_metrics(view: View) -> Iterable[Metric]:
    """Return the expiration time and lifetime of the CA, node, user and ingress certificates."""
    from skep.manager.cluster.certificates.core.expiry import list_expirations

    expiry = GaugeMetricFamily(
        "skep_cluster_certificate_expiry_timestamp_seconds",
        "Expiration time of a certificate.",
        labels=["kind", "name"],
    )
    lifetime = GaugeMetricFamily(
        "skep_cluster_certificate_lifetime_seconds",
        "Validity period of a certificate.",
        labels=["kind", "name"],
    )
    rows = sorted(list_expirations(view), key=lambda row: -row.expires_at_ns)
    # Viewers can read metrics but cannot list users, so only the earliest user is reported.
    by_labels = {(row.kind, "" if row.kind == "user" else row.name): row for row in rows}
    for labels, row in by_labels.items():
        expiry.add_metric(labels, row.expires_at_ns / 1e9)
        lifetime.add_metric(labels, row.lifetime_ns / 1e9)
    return expiry, lifetime


def backup_metrics(view: View, now_ns: int) -> Iterable[Metric]:
    """Return the time of the last good backup and the health of each series that is in use."""
    is_paused = any(row.is_paused for row in tuple(view.all(BackupSettings)))
    paused = _gauge("skep_backups_paused", "1 while a restored cluster is paused.", int(is_paused))
    if not view.count(BackupSeries):
        return (paused,)
    from skep.manager.operations.backups.core.catalog import list_health

    names = ["series", "volume", "stack", "slot"]
    last = GaugeMetricFamily(
        "skep_backup_last_success_timestamp_seconds",
        "Start time of the latest good backup, or 0 if there is none.",
        labels=names,
    )
    failed = GaugeMetricFamily(
        "skep_backup_failed", "1 if the latest backup failed or is corrupt.", labels=names
    )
    overdue = GaugeMetricFamily(
        "skep_backup_overdue", "1 if a scheduled backup is overdue.", labels=names
    )
    for row in list_health(view, now_ns):
        # The backups of a removed volume are retained, and must not raise alerts as they age.
        if row.is_scheduled or row.is_failed:
            labels = [row.series_id, row.volume or "(cluster)", row.stack, str(row.slot)]
            last.add_metric(labels, (row.last_good_at_ns or 0) / 1e9)
            failed.add_metric(labels, int(row.is_failed or row.is_corrupt))
            overdue.add_metric(labels, int(row.is_overdue))
    return paused, last, failed, overdue


def _gauge(name: str, text: str, value: float) -> GaugeMetricFamily:
    return GaugeMetricFamily(name, text, value=value)


def register(node: ManagerNode) -> None:
    """Register a manager's metrics with the process-wide Prometheus registry."""
    REGISTRY.register(ManagerCollector(node))


DATABASE_DIR = "raft"
SNAPSHOT_FILE = "snapshot"


def database_bytes(data_dir: Path) -> tuple[int, int]:
    """Return the on-disk sizes of the Raft log and of the snapshot, in bytes."""
    log = snapshot = 0
    for directory, _, names in os.walk(data_dir / DATABASE_DIR):
        for name in names:
            try:
                size = os.stat(os.path.join(directory, name)).st_size
            except FileNotFoundError:
                continue
            if name == SNAPSHOT_FILE:
                snapshot += size
            else:
                log += size
    return log, snapshot
