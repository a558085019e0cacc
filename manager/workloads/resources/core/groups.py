"""The checks that every change to a group passes; see `skep.domain.groups`."""

from __future__ import annotations

from collections.abc import Callable, Container

from skep.domain.base import replace
from skep.domain.checks.groups import find_count_problems
from skep.domain.groups import find_groups, owner_of, owners_of
from skep.domain.releases import release_identity
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service
from skep.domain.rows.stacks import Stack, StackRevision, stack_revision_id
from skep.domain.rows.updates import StackUpdate, UpdateState, UpdateStatus
from skep.domain.spec.modes import scaling_error, with_replicas
from skep.domain.spec.service import PortMode, ServiceSpec, StackSpec
from skep.domain.updates import KERNEL
from skep.errors import invalid_field
from skep.explain.text import join_names
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core import rejections
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services import group_rules
from skep.manager.orchestration.services.group_rules import Specs
from skep.manager.orchestration.services.revisions import stack_name
from skep.manager.orchestration.services.scaling import scale
from skep.manager.workloads.resources.core.members import check_members
from skep.manager.workloads.resources.core.writers import find_writer_problem


def check_groups(tx: Transaction) -> None:
    """Raise CallError if a transaction would leave a group that cannot run.

    `writes.check_writes` applies this to all API calls, and to the deferred steps of deploys.
    """
    for _, after in tx.rows():
        if not isinstance(after, Service) or after.stack_id or after.one_off or after.is_removing:
            continue
        if owners_of(after.spec):
            raise failed_precondition(
                f"service {after.name!r} is not in a stack, and namespaces can be shared only "
                "within a stack; deploy it from a stack file"
            )
    for stack, before, after_specs in group_rules.list_changed_stacks(tx):
        owners = {name for spec in after_specs.values() for name in owners_of(spec)}
        for name in sorted(owners & (before.keys() - after_specs.keys())):
            if _is_removed_by_docker_client(tx, stack, name):
                del before[name]
            elif users := [spec.name for spec in after_specs.values() if name in owners_of(spec)]:
                raise failed_precondition(
                    f"cannot remove service {name!r}, because its namespaces are used by "
                    f"{join_names(sorted(users))}; remove the dependents first"
                )
        if problem := group_rules.find_new_problem(stack, before, after_specs):
            raise failed_precondition(problem.message)
        _check_autoscaled_writers(tx, before, after_specs)
        _check_plane(tx, before, after_specs)
        _check_membership(tx.base, stack, before, after_specs)


def _check_membership(view: View, stack: Stack, before: Specs, after: Specs) -> None:
    """Reject a service that joins or leaves a group while one of its owners gets new tasks.

    The two rollouts are not coordinated, so they may interrupt the service or fail. Fixes and
    automatic rollbacks take that risk. `view` is the state before the change.
    """
    kept = before.keys() & after.keys()
    moving = sorted(name for name in kept if owner_of(before[name]) != owner_of(after[name]))
    if not moving or (old := view.get(Stack, stack.id)) is None:
        return
    if stack.update and stack.update != old.update and stack.update.state.is_rollback:
        return

    def is_changing(name: str) -> bool:
        if release_identity(before[name]) != release_identity(after[name]):
            return not _is_fix(old.update, {name, *moving}) and _is_stable(view, name)
        row = view.named(Service, name)
        return bool(row and row.update and row.update.state is UpdateState.UPDATING)

    for verb, specs in (("leave", before), ("join", after)):
        for group in find_groups(specs.values()):
            for name in (n for n in moving if n in group.owners and _is_stable(view, n)):
                if owners := [n for n in group.find_owners(name) if n in kept and is_changing(n)]:
                    raise failed_precondition(
                        f"{name!r} cannot {verb} the group of {owners[0]!r} while that service is "
                        "updated; deploy the two changes separately, and let the first finish (to "
                        "join or leave an IPC namespace, first set 'ipc: shareable' on its owner)"
                    )


def _is_fix(update: StackUpdate | None, names: set[str]) -> bool:
    """Return whether a change to some services follows a failure, or their unfinished release."""
    if update is not None and update.state is UpdateState.UPDATING:
        return not names.isdisjoint(update.list_names())
    return not _is_finished(update)


def _is_stable(view: View, name: str) -> bool:
    """Return whether a service needs no fix: its update has finished, and all its tasks serve."""
    row = view.named(Service, name)
    if row is None or not _is_finished(row.update):
        return False
    tasks = [task for task in view.tasks_of_service(row.id) if task.is_wanted]
    return bool(tasks) and all(task.is_available for task in tasks)


def _is_finished(update: StackUpdate | UpdateStatus | None) -> bool:
    return update is None or not (update.state.is_active or update.state.is_paused)


def _check_plane(view: View, before: Specs, after: Specs) -> None:
    """Reject a group that starts to use Skep's networks if no node can attach containers."""
    if not (names := _find_attached_members(after) - _find_attached_members(before)):
        return
    planes = {node.description.plane for node in view.all(Node) if node.description.has_netproxy}
    if planes and KERNEL not in planes:
        raise failed_precondition(
            f"{min(names)!r} shares namespaces and uses Skep networks, but containers on them "
            "require the kernel data plane; recreate the cluster as root with 'skep local up "
            "--plane kernel --engine docker', or give the service 'network_mode: bridge' and no "
            "ports, networks or routes"
        )


def _find_attached_members(specs: Specs) -> set[str]:
    members = (specs[name] for group in find_groups(specs.values()) for name in group.members)
    return {
        spec.name
        for spec in members
        if spec.task.networks or any(port.mode is PortMode.INGRESS for port in spec.ports)
    }


def _is_removed_by_docker_client(view: View, stack: Stack, name: str) -> bool:
    """Return whether a service may be removed before its dependents, which then stop and wait.

    `docker stack rm` removes the services of a stack one by one, in the order of their names.
    """
    revision = view.get(StackRevision, stack_revision_id(stack.id, stack.revision))
    is_listed = any(spec.name == name for spec in stack.spec.services)
    return revision is not None and revision.is_from_docker_api and not is_listed


def _check_autoscaled_writers(view: View, before: Specs, after: Specs) -> None:
    """Reject a group whose autoscaler could give a member's storage a second writer."""
    for group in find_groups(after.values()):
        members = [after[name] for name in group.members]
        lead = next((spec for spec in members if spec.autoscale), None)
        if lead is None or all(before.get(spec.name) == spec for spec in members):
            continue
        assert lead.autoscale is not None, lead.name
        for spec in (spec for spec in members if spec is not lead):
            row = view.named(Service, spec.name)
            largest = replace(spec, replicas=lead.autoscale.max_replicas)
            if row is not None and (problem := find_writer_problem(view, row, largest)):
                raise failed_precondition(f"{spec.name} is autoscaled with {lead.name}: {problem}")


def scale_partners(
    tx: Transaction, service: Service, skipped: Container[str] = (), pruned: Container[str] = ()
) -> list[str]:
    """Give a service's partners its replica count, and return the names of those that changed.

    A `pruned` partner runs in every slot until it is removed, but a rollback may need its count.

    Raises:
        CallError: A partner cannot have that count.
    """
    count = service.spec.replicas
    rows = [row for row in group_rules.list_unpaired(tx, service) if row.name not in skipped]
    rows = [row for row in rows if row.name not in pruned or row.spec.replicas < count]
    for row in rows:
        spec = replace(row.spec, replicas=count)
        if problem := scaling_error(row.spec, count) or find_writer_problem(tx, row, spec):
            rule = f"{service.name} and {row.name} share namespaces and scale together"
            rejections.reject(tx, failed_precondition(f"{rule}: {problem}"))
        check_members(tx, stack_name(tx, row), {"spec": spec})
        scale(tx, row, count)
    return [row.name for row in rows]


def with_group_count(view: View, service: Service, *, unspecified: int) -> ServiceSpec:
    """Return the spec of a service that joins a group, with the group's count.

    `service` has the requested spec. A count of `unspecified` follows the group.

    Raises:
        Rejected: The spec has another count.
    """
    spec = service.spec
    partners = group_rules.list_partners(view, service) if owners_of(spec) else []
    if not partners or partners[0].spec.mode is not spec.mode:
        return spec
    count = partners[0].spec.replicas
    if spec.replicas not in (count, unspecified):
        raise invalid_field(
            "spec.replicas",
            f"services that share namespaces run in pairs; use {count}, like {partners[0].name!r}",
        )
    return with_replicas(spec, count)


def pair_counts(
    view: View, stack: StackSpec, is_written: Callable[[str], bool], *, is_rollback: bool
) -> StackSpec:
    """Return a stack's spec in which the members of each group have the same count.

    An autoscaled member decides, then the counts that the deploy sets, and then a running member.

    Raises:
        Rejected: The deploy sets different counts. A rollback uses the lowest instead.
    """
    specs = {spec.name: spec for spec in stack.services}
    kept = dict.fromkeys(stack.preserve_replicas)
    for group in find_groups(stack.services):
        members = [specs[name] for name in group.members]
        explicit = [spec for spec in members if is_written(spec.name) and spec.name not in kept]
        rows = filter(None, (view.named(Service, name) for name in group.members))
        running = next((row.spec for row in rows), members[0])
        if lead := next((spec for spec in members if spec.autoscale), None):
            own = view.named(Service, lead.name)
            count = with_replicas(lead, (own.spec if own else running).replicas).replicas
            kept |= dict.fromkeys(spec.name for spec in members if spec is not lead)
        elif explicit:
            count = min(spec.replicas for spec in explicit)
            first = explicit[0].replicas
            declared = [s if s in explicit else replace(s, replicas=first) for s in members]
            for problem in () if is_rollback else find_count_problems(declared):
                index = list(specs).index(problem.service)
                raise invalid_field(f"spec.services[{index}].{problem.field}", problem.message)
            if any(spec.replicas != count for spec in members if spec.name in kept):
                kept = {name: None for name in kept if name not in group.owners}
        else:
            count = running.replicas
        specs |= {spec.name: replace(spec, replicas=count) for spec in members}
    return replace(stack, services=tuple(specs.values()), preserve_replicas=tuple(kept))
