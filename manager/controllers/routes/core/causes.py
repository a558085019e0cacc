"""Finds the outage or the release that is the likely cause of a route's failures.

Only services of the route's own stack are named, because its owner may not be allowed to know more.
"""

from __future__ import annotations

from collections.abc import Sequence

from skep.domain.base import SECOND_NS
from skep.domain.crashes import CrashFinder
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service
from skep.domain.rows.routes import STALL_S, SuspectRelease
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import StackSpec
from skep.domain.storage import has_writable_storage
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.orchestrator.core.slots import is_running
from skep.manager.orchestration.services.groups import group_of
from skep.manager.workloads.resources.core.readiness import as_alone

# Failures that start later than this after a rollout are not attributed to it.
ONSET_NS = 3600 * SECOND_NS
# A front end often names its back ends only in a file. Another service of the stack is therefore
# blamed too, but only if the failures have started this soon after its rollout.
PROMPT_ONSET_NS = 120 * SECOND_NS
# Rejections that start later than this after a rollout were preceded by a success of its version.
REJECTION_ONSET_NS = (STALL_S + 20) * SECOND_NS
NAMES_LIMIT = 5


def list_unavailable(view: View, service: Service) -> tuple[str, ...]:
    """Return the names of the service and its dependencies, if they have no running task."""
    rows = (service, *_list_dependencies(view, service))
    names = (row.name for row in rows if row.stack_id == service.stack_id and _is_down(view, row))
    return tuple(names)[:NAMES_LIMIT]


def find_release(view: View, service: Service, since_ns: int) -> SuspectRelease | None:
    """Return the latest release before the failures started, unless an outage explains them."""
    known = [service, *_list_dependencies(view, service)]
    rows = [row for row in known if row.stack_id == service.stack_id]
    suspects = [row for row in rows if _precedes(row, since_ns, ONSET_NS)]
    if not any(_precedes(row, since_ns, PROMPT_ONSET_NS) for row in suspects):
        others = _list_siblings(view, service)
        suspects = [row for row in others if _precedes(row, since_ns, PROMPT_ONSET_NS)] or suspects
    if not suspects:
        return None
    revision = max(row.revision for row in suspects)
    changed = [row for row in suspects if row.revision == revision]
    is_prompt = any(_precedes(row, since_ns, PROMPT_ONSET_NS) for row in changed)
    # A release can explain that its own services are down, unless they ran well for a while.
    bystanders = [row for row in known if not (is_prompt and row in changed)]
    if any(_is_down(view, row) for row in bystanders) or _has_lost_task(view, known, since_ns):
        return None
    return SuspectRelease(
        revision=revision,
        services=tuple(sorted(row.name for row in changed))[:NAMES_LIMIT],
        can_roll_back=len(changed) == 1 and not has_writable_storage(changed[0].spec),
    )


def is_deployed(view: View, release: SuspectRelease) -> bool:
    """Return whether the services of a release still have its revision."""
    rows = (view.named(Service, name) for name in release.services)
    return all(row is not None and row.revision == release.revision for row in rows)


def has_never_served(view: View, release: SuspectRelease, since_ns: int) -> bool:
    """Return whether rejections from `since_ns` on mean that no success has followed a release."""
    rows = (view.named(Service, name) for name in release.services)
    return any(row is not None and _precedes(row, since_ns, REJECTION_ONSET_NS) for row in rows)


def _precedes(service: Service, since_ns: int, within_ns: int) -> bool:
    update = service.update
    if update is None or update.state.is_rollback or update.revision != service.revision:
        return False
    return update.started_at_ns <= since_ns <= (update.finished_at_ns or since_ns) + within_ns


def _is_down(view: View, service: Service) -> bool:
    tasks = tuple(map(as_alone, view.tasks_of_service(service.id)))
    is_done = bool(tasks) and all(task.status.state is TaskState.COMPLETE for task in tasks)
    return not (service.is_sleeping or is_done or any(map(is_running, tasks)))


def _has_lost_task(view: View, services: Sequence[Service], since_ns: int) -> bool:
    tasks = (task for service in services for task in view.tasks_of_service(service.id))
    return any(
        task.lost_at_ns is not None and abs(task.lost_at_ns - since_ns) <= PROMPT_ONSET_NS
        for task in tasks
    )


def _list_siblings(view: View, service: Service) -> list[Service]:
    stack = view.get(Stack, service.stack_id or "")
    rows = (view.named(Service, spec.name) for spec in (stack.spec.services if stack else ()))
    return [row for row in rows if row is not None and row.stack_id == service.stack_id]


def _list_dependencies(view: View, service: Service) -> list[Service]:
    stack = view.get(Stack, service.stack_id or "")
    finder = CrashFinder(
        stack.spec if stack else StackSpec(name=""),
        (),
        0,
        lambda name: view.named(Service, name),
        view.tasks_of_service,
        lambda node_id: view.get(Node, node_id),
    )
    # The requests of an owner's routes may be served by its dependents.
    group = group_of(view, service)
    members = [
        row for name in (group.members if group else ()) if (row := view.named(Service, name))
    ]
    servers = [service, *(row for row in members if not row.is_stopped)]
    rows = [*servers, *(row for server in servers for row in finder.find_dependencies(server.spec))]
    return list({row.id: row for row in rows if row.id != service.id}.values())
