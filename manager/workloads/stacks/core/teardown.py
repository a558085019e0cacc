"""Takes services of a stack down, as `docker compose down` does.

Only the services are removed, in reverse dependency order, and with the last one the networks. The
stack keeps its spec, revisions, configs, secrets and volumes, so its next deploy continues from
there. `removal` deletes a stack for good.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from skep.domain.base import replace
from skep.domain.rows.objects import Service
from skep.domain.rows.releases import list_active
from skep.domain.rows.stacks import Stack
from skep.domain.spec.service import StackSpec
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.authors import author_of
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services.oneoffs import runs_of
from skep.manager.workloads.resources.core.checks import mark_removed
from skep.manager.workloads.resources.core.networks import prune_networks
from skep.manager.workloads.stacks.core import docker_stacks, removal
from skep.manager.workloads.stacks.core.releases import progress, records

_INTERRUPTED = "the stack was taken down before the rollout completed"


def take_down(tx: Transaction, stack: Stack, services: Sequence[Service], *, is_all: bool) -> None:
    """Start removing services. `continue_teardown` removes those that others depend on.

    With `is_all`, they are all of the stack's services, and its release in progress ends.
    """
    if is_all and not stack.is_down:
        progress.interrupt(tx, docker_stacks.with_completion(tx, stack), _INTERRUPTED)
        stack = replace(records.get_stack(tx, stack.id), down_revision=stack.revision)
    leaving = tuple(dict.fromkeys((*stack.leaving, *(service.id for service in services))))
    continue_teardown(tx, replace(stack, leaving=leaving, removed_by=author_of(tx)))


def continue_teardown(tx: Transaction, stack: Stack) -> None:
    """Remove the leaving services that no other leaving service needs any longer."""
    own = [row for row in tx.all(Service) if row.stack_id == stack.id]
    leaving = [row for row in own if row.id in stack.leaving or row.is_removing]
    needed = removal.find_needed(tx, stack, {row.name for row in leaving})
    waiting = [row for row in leaving if row.name in needed and not row.is_removing]
    for service in (row for row in leaving if row.name not in needed):
        for row in (service, *runs_of(tx, service)):
            mark_removed(tx, row)
    stack = replace(stack, leaving=tuple(row.id for row in waiting))
    if stack != tx.get(Stack, stack.id):
        tx.update(stack)
    if stack.is_down and not waiting:
        prune_networks(tx, stack, StackSpec(name=stack.name))


def check_not_updating(tx: Transaction, stack: Stack, names: Collection[str]) -> None:
    """Raise CallError if a release in progress changes these services, or waits for them."""
    updates = list_active(tx.releases_of(stack.id))
    involved = {name for update in updates for name in update.list_names()}
    waiting = {change.name for item in updates for change in item.services if change.is_waiting}
    involved |= {item.on for item in stack.spec.dependencies if item.service in waiting}
    for name in sorted(involved.intersection(names)):
        raise failed_precondition(
            f"the release in progress needs service {name!r}; finish or roll back the release, or "
            f"take the whole stack down: skep down -p {stack.name}"
        )


def check_no_exclusive_run(tx: Transaction, services: Sequence[Service]) -> None:
    """Raise CallError if one of the services runs a job that must not be interrupted."""
    for service in services:
        runs = () if service.job is None else service.job.active
        if any(run.is_exclusive for run in runs) and removal.has_live_tasks(tx, service.name):
            raise failed_precondition(
                f"job {service.name!r} is running, and interrupting it may corrupt data; wait for "
                f"it to finish, or remove it first: skep service rm {service.name}"
            )
