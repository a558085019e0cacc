"""Decides which services can be rebalanced without risk to their data or their clients."""

from __future__ import annotations

from skep.domain.members import is_numbered
from skep.domain.rows.objects import Service
from skep.domain.rows.operations import ClaimResource
from skep.domain.rows.releases import list_active
from skep.domain.spec.service import PortMode, RestartCondition, ServiceMode
from skep.domain.storage import (
    StorageKind,
    has_writable_storage,
    is_single_replica,
    may_retain_anonymous_volumes,
    writable_storage_of,
)
from skep.domain.tasktext import Text
from skep.domain.updates import find_overlap_obstacle
from skep.manager.database.store.core.tables import View
from skep.manager.operations.core import claims
from skep.manager.orchestration.orchestrator.core.slots import is_up_to_date
from skep.manager.orchestration.orchestrator.core.snapshot import Snapshot
from skep.manager.orchestration.scheduler.core.requirements import RequirementsReader
from skep.manager.orchestration.services.group_rules import group_of


def has_replicas(service: Service) -> bool:
    """Return whether a service has tasks that the scheduler is free to place and keeps running."""
    is_active = not (service.is_removing or service.is_stopped or service.one_off)
    return is_active and service.spec.mode is ServiceMode.REPLICATED and service.spec.replicas > 0


def list_claimed_services(view: View) -> set[str]:
    """Return the names of the services that operations of other kinds hold or are waiting for."""
    others = (operation for operation in claims.list_active(view) if operation.rebalance is None)
    wanted = (claim for operation in others for claim in operation.claims)
    return {claim.key for claim in wanted if claim.resource is ClaimResource.SERVICE}


def find_obstacle(view: View, snapshot: Snapshot) -> Text:
    """Return why a service's tasks must stay where they are, or "" if they may be moved."""
    if group_of(view, snapshot.service) is not None:
        return "it shares namespaces with other services"
    if RequirementsReader(view).find_rules(snapshot.service.id) is not None:
        return "an affinity rule applies to it"
    return _find_in_spec(snapshot) or _find_in_status(view, snapshot)


def _find_in_spec(snapshot: Snapshot) -> Text:
    service, spec = snapshot.service, snapshot.spec
    tasks = [task for task in snapshot.tasks if task.is_wanted]
    if spec.has_members or is_numbered(spec):
        return "it has members or numbered replicas"
    if any(map(snapshot.find_check_revision, tasks)):
        return "it has a safe-to-stop check"
    # Even with `x-movable`, the data would stay behind.
    if any(item.kind is not StorageKind.SHARED for item in writable_storage_of(spec)) or any(
        task.volumes or snapshot.is_pinned(task) for task in tasks
    ):
        return "it has storage on its nodes"
    if any(map(snapshot.forbids_overlap, tasks)):
        is_writer = has_writable_storage(spec)
        return "it has single-writer storage" if is_writer else "its tasks must stop first"
    is_on_host_network = spec.task.run.container.network_mode == "host"
    if is_on_host_network or any(port.mode is PortMode.HOST for port in spec.ports):
        return "clients connect to its nodes directly"
    is_one_shot = service.done_revision == service.task_revision
    if is_one_shot or spec.task.restart.condition is RestartCondition.NONE:
        return "its tasks must run only once"
    obstacle = None if spec.update.order else find_overlap_obstacle(spec, tasks)
    return "its tasks must stop first, because it has " + obstacle.what if obstacle else ""


def _find_in_status(view: View, snapshot: Snapshot) -> str:
    service = snapshot.service
    if service.update and (service.update.state.is_active or service.update.state.is_paused):
        return "its update has not finished"
    if list_active(view.releases_of(service.stack_id or "")):
        return "its stack is being deployed"
    if service.holds or service.queued_at_ns is not None or not has_replicas(service):
        return "it is being stopped or started"
    tasks = [task for task in snapshot.tasks if task.is_wanted]
    is_retaining = is_single_replica(service.spec) and may_retain_anonymous_volumes(service.spec)
    if is_retaining and any(task.status.volumes for task in tasks):
        return "its image has volumes that are not recorded yet"
    if any(map(snapshot.blockers, tasks)):
        return "its previous tasks are still stopping"
    is_ready = all(is_up_to_date(snapshot, task) for task in tasks)
    is_complete = len(tasks) == len({task.slot for task in tasks}) == service.spec.replicas
    return "" if is_ready and is_complete else "not all of its replicas are ready"
