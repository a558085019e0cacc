"""The order in which an automatic rollback restores the dependents of the service that failed.

All specs are restored in one transaction. But the failed service may be down, and a restored task
that starts without its dependency may crash, which would pause the rollback.
"""

from __future__ import annotations

from skep.domain.rows.objects import Service
from skep.domain.rows.releases import list_active
from skep.domain.rows.stacks import Stack
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.order import DependencyGraph
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.services.group_rules import group_of


def awaits_restored_dependency(view: View, service: Service) -> bool:
    """Return whether a service's rollback must not start any task yet.

    It waits for the failed service, and for the services between the two, until each has a healthy
    task of the restored version, or its rollback has ended. It also waits for any other dependency
    that is down, because the failure of a dependent may be reported before its cause.

    Nodes start a task after its owners, whose rollback may need that task to be prepared.
    """
    stack = view.get(Stack, service.stack_id or "")
    updates = list_active(view.releases_of(service.stack_id or ""))
    failed = {update.failed for update in updates if update.state.is_rollback}
    if stack is None or not failed:
        return False
    graph = DependencyGraph(stack.spec.dependencies)
    affected = failed.union(*map(graph.find_dependents, failed))
    group = group_of(view, service)
    owners = () if group is None else group.find_owners(service.name)
    names = (name for name in graph.find_dependencies(service.name) if name not in owners)
    rows = (view.named(Service, name) for name in names)
    own = (row for row in rows if row is not None and row.stack_id == stack.id)
    return any(_is_awaited(view, row, is_affected=row.name in affected) for row in own)


def _is_awaited(view: View, service: Service, *, is_affected: bool) -> bool:
    if service.update is None or service.update.state is not UpdateState.ROLLBACK_STARTED:
        return False
    tasks = [task for task in view.tasks_of_service(service.id) if task.status.is_available]
    if is_affected:
        tasks = [t for t in tasks if t.revision == service.task_revision and t.is_wanted]
    return not (tasks or service.is_stopped or service.is_removing)
