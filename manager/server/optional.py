"""The leader's actors for optional features. Each is imported and started on first use."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Hashable
from functools import partial
from typing import Any

from skep.domain.groups import owners_of
from skep.domain.ingress import is_router
from skep.domain.messages.execution import VolumeRequest
from skep.domain.rows.backups import BackupSeries, BackupSettings
from skep.domain.rows.git import GitSource
from skep.domain.rows.image_checks import ImageCheck, RegistryUsage
from skep.domain.rows.notifications import NotificationChannel
from skep.domain.rows.objects import Cluster, Service, Volume
from skep.domain.rows.operations import Operation
from skep.domain.rows.stacks import Stack
from skep.manager.cluster.delegation import Connect
from skep.manager.cluster.nodeproxy.exec import ExecProxy
from skep.manager.cluster.timeseries.service import TimeSeriesService
from skep.manager.database.reconciler.loop import key_queue
from skep.manager.database.reconciler.on_demand import RowFilters, when_row_exists
from skep.manager.orchestration.services.oneoffs import is_queue_watcher
from skep.manager.workloads.images.core import checks
from skep.runtime.actor import Actor, Mailbox
from skep.runtime.env import Stream
from skep.runtime.supervisor import Child

# A deploy has just resolved its tags, and a short-lived cluster never needs a check.
FIRST_IMAGE_CHECK_S = 900.0

_Keys = Mailbox[Hashable]
_Factory = Callable[[ExecProxy, _Keys, int], Actor[Any]]

_BACKUP_FILTERS: RowFilters = {
    BackupSeries: bool,
    BackupSettings: lambda settings: settings.policy,
    Service: lambda service: service.spec.backup and service.spec.backup.policy.schedule,
}
_RETENTION_FILTERS: RowFilters = {
    Volume: lambda volume: volume.ledger.retained,
    BackupSettings: lambda settings: settings.restored_at_ns,
}
_SCHEDULE_FILTERS: RowFilters = {
    Cluster: lambda cluster: cluster.schedules,
    Service: lambda service: service.needs_spreading,
}
_GROUP_FILTERS: RowFilters = {
    Service: lambda service: owners_of(service.spec),
    Stack: lambda stack: any(map(owners_of, stack.spec.services)),
}


def list_optional_children(
    execs: ExecProxy, history: TimeSeriesService, connect: Connect, term: int
) -> list[Child]:
    """Return the supervisor entries for one term."""

    def defer(name: str, create: _Factory, filters: RowFilters) -> Child:
        keys = key_queue(name)
        start_after = when_row_exists(execs.store, filters)
        return Child(name, keys, partial(create, execs, keys, term), start_after)

    check_keys = key_queue("image-checks")
    create_checker = partial(_create_image_checker, execs, check_keys, term)
    create_operations = partial(_create_operations, execs.env.now())
    return [
        Child("image-checks", check_keys, create_checker, partial(_wait_for_image_checks, execs)),
        defer("relay", _create_relay_selector, {Cluster: lambda cluster: cluster.mesh_mtu}),
        defer("instances", _create_instance_tracker, _GROUP_FILTERS),
        defer("analysis", _create_canary_judge, {Service: lambda service: service.canary}),
        defer("routes", partial(_create_route_monitor, history), {Service: _needs_route_monitor}),
        defer("notifications", _create_notifier, {NotificationChannel: bool}),
        defer("autoscaler", _create_autoscaler, {Service: _needs_autoscaler}),
        defer("auto-update", partial(_create_auto_updater, connect), {Service: _follows_tag}),
        defer("sleep", _create_sleep_controller, {Service: lambda row: row.spec.can_sleep}),
        defer("operations", create_operations, {Operation: lambda row: not row.is_finished}),
        defer("schedules", _create_scheduler, _SCHEDULE_FILTERS),
        defer("backups", _create_backup_scheduler, _BACKUP_FILTERS),
        defer("retention", _create_reaper, _RETENTION_FILTERS),
        defer("git", partial(_create_git_controller, connect), {GitSource: bool}),
    ]


async def serve_archive(execs: ExecProxy, stream: Stream, request: VolumeRequest) -> None:
    """Export or import a volume. The code for it is imported on first use."""
    from skep.manager.operations.archives.driver import serve

    await serve(execs, stream, request)


async def _wait_for_image_checks(execs: ExecProxy) -> None:
    """Wait until the first check is due. It can wait unless a user or a service needs it."""
    in_use: RowFilters = {Service: checks.is_checked, ImageCheck: bool, RegistryUsage: bool}
    await when_row_exists(execs.store, in_use)()
    await when_row_exists(execs.store, {Cluster: lambda row: row.checks_images, ImageCheck: bool})()
    urgent = when_row_exists(execs.store, {ImageCheck: bool, Service: _needs_frequent_checks})
    with contextlib.suppress(TimeoutError):
        await execs.env.clock.within(FIRST_IMAGE_CHECK_S, urgent())


def _needs_frequent_checks(service: Service) -> bool:
    return checks.get_check_interval_ns(service.spec) < checks.CHECK_INTERVAL_NS


def _create_image_checker(execs: ExecProxy, keys: _Keys, term: int) -> Actor[Any]:
    from skep.manager.controllers.image_checks.actor import ImageChecker

    return ImageChecker(execs.env, keys, execs.store, term, execs.leader)


def _create_relay_selector(execs: ExecProxy, keys: _Keys, term: int) -> Actor[Any]:
    from skep.manager.controllers.relay.actor import RelaySelector

    return RelaySelector(execs.env, keys, execs.store, term, execs.leader)


def _create_instance_tracker(execs: ExecProxy, keys: _Keys, term: int) -> Actor[Any]:
    from skep.manager.controllers.instances.actor import InstanceTracker

    return InstanceTracker(execs.env, keys, execs.store, term)


def _create_canary_judge(execs: ExecProxy, keys: _Keys, term: int) -> Actor[Any]:
    from skep.manager.controllers.analysis.actor import CanaryJudge

    return CanaryJudge(execs.env, keys, execs.store, term, execs.leader)


def _needs_route_monitor(service: Service) -> bool:
    return is_router(service.spec) or bool(service.failing_routes)


def _create_route_monitor(
    history: TimeSeriesService, execs: ExecProxy, keys: _Keys, term: int
) -> Actor[Any]:
    from skep.manager.controllers.routes.actor import RouteMonitor

    return RouteMonitor(execs.env, keys, execs.store, term, history)


def _create_notifier(execs: ExecProxy, keys: _Keys, term: int) -> Actor[Any]:
    from skep.manager.controllers.notifications.actor import Notifier
    from skep.manager.controllers.notifications.adapters.sender import send

    return Notifier(execs.env, keys, execs.store, term, leader=execs.leader, send=send)


def _create_git_controller(
    connect: Connect, execs: ExecProxy, keys: _Keys, term: int
) -> Actor[Any]:
    from skep.manager.controllers.git.actor import GitController
    from skep.manager.controllers.git.adapters import child

    return GitController(execs, keys, term, connect, child.ChildRepositories())


def _needs_autoscaler(service: Service) -> bool:
    return service.spec.autoscale is not None or is_queue_watcher(service)


def _create_autoscaler(execs: ExecProxy, keys: _Keys, term: int) -> Actor[Any]:
    from skep.manager.controllers.autoscaler.actor import Autoscaler

    return Autoscaler(execs, keys, term)


def _follows_tag(service: Service) -> bool:
    return service.spec.auto_update is not None or service.auto_update is not None


def _create_auto_updater(connect: Connect, execs: ExecProxy, keys: _Keys, term: int) -> Actor[Any]:
    from skep.manager.controllers.auto_update.actor import AutoUpdater

    awaits = execs.leader.awaits_nodes
    return AutoUpdater(execs.env, keys, execs.store, term, connect=connect, awaits_nodes=awaits)


def _create_sleep_controller(execs: ExecProxy, keys: _Keys, term: int) -> Actor[Any]:
    from skep.manager.controllers.sleep.actor import SleepController

    return SleepController(execs, keys, term)


def _create_operations(elected_at: float, execs: ExecProxy, keys: _Keys, term: int) -> Actor[Any]:
    from skep.manager.operations.actor import OperationController

    return OperationController(execs, keys, term, elected_at)


def _create_reaper(execs: ExecProxy, keys: _Keys, term: int) -> Actor[Any]:
    from skep.manager.operations.restores.reaper import RetainedCopyReaper

    return RetainedCopyReaper(execs, keys, term)


def _create_scheduler(execs: ExecProxy, keys: _Keys, term: int) -> Actor[Any]:
    from skep.manager.operations.schedules import OperationScheduler

    return OperationScheduler(execs.env, keys, execs.store, term)


def _create_backup_scheduler(execs: ExecProxy, keys: _Keys, term: int) -> Actor[Any]:
    from skep.manager.operations.backups.actor import BackupScheduler
    from skep.manager.operations.backups.adapters.backend import create_context

    return BackupScheduler(create_context(execs, term), keys)
