"""Keeps a stack from using another stack's volume by accident, whoever deploys it.

Stack names can overlap: `shop_eu_data` is a valid name in both `shop` and `shop_eu`. Such a volume
belongs to the stack that mounts it first, and the other stack must declare it as external.

Other objects need no such rule. A stack cannot declare a network that exists outside it, and the
configs and secrets in its file are always created for it.
"""

from __future__ import annotations

from collections.abc import Iterator

from skep.domain.base import ServiceId
from skep.domain.members import SLOT
from skep.domain.options.templates import may_expand_to
from skep.domain.rows.objects import Service, Volume
from skep.domain.rows.stacks import Stack, StackRevision, stack_revision_id
from skep.domain.rows.users import User
from skep.domain.spec.service import ServiceSpec
from skep.domain.spec.stacklabel import labeled_stack
from skep.domain.spec.storage import Mount
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services.revisions import specs_needed
from skep.manager.workloads.authorization.core.ownership import (
    Owners,
    denied,
    describe_limits,
    find_prefix,
    named_volumes,
)
from skep.manager.workloads.resources.core.volume_users import COMPARISONS_LIMIT


def check_writes(tx: Transaction, user: User | None) -> None:
    """Raise CallError if a stack starts to mount another stack's volume without declaring it.

    Without a stack file, naming a volume counts as the declaration, unless the name has the stack's
    own prefix. `user` is the transaction's author, if the author is a limited user.
    """
    owners = Owners(tx)
    claims = _Claims(owners)
    for stack, name, mount in _list_changed_mounts(tx, owners):
        row = tx.named(Stack, stack)
        # A preview needs an allowance instead; see `previews.admission`.
        if row is not None and row.expires_at_ns is not None:
            continue
        volume, owner = claims.find_owner(stack, name)
        if not owner:
            continue
        is_declared = _is_declared(row, mount)
        old = owners.before.named(Stack, stack)
        if name in claims.of_stack(stack) and (is_declared or not _is_declared(old, mount)):
            continue
        problem = f"volume {volume!r} belongs to stack {owner!r}"
        if user is not None and not user.covers(owner):
            raise denied(f"{describe_limits(user)}; {problem}: use another name")
        # `docker stack deploy` labels the volumes that are not external.
        looks_own = name.startswith(f"{stack}_") or labeled_stack(mount.labels) == stack
        if not is_declared and (looks_own or _is_from_file(tx, row)):
            raise failed_precondition(
                f"{problem}, which can read and change its data; use another name in stack "
                f"{stack!r} or, to share the data, declare the volume with 'external: true' and "
                f"'name: \"{name}\"', and run 'skep stack deploy'"
            )


def _is_declared(stack: Stack | None, mount: Mount) -> bool:
    return stack is not None and mount.source in stack.spec.external_volumes


def _is_from_file(tx: Transaction, stack: Stack | None) -> bool:
    """Return whether a transaction stores a new stack file."""
    id_ = "" if stack is None else stack_revision_id(stack.id, stack.revision)
    row = tx.get(StackRevision, id_)
    is_new = row is not None and tx.base.get(StackRevision, id_) is None
    return (
        row is not None
        and is_new
        and not (row.is_from_docker_api or row.is_automatic or row.restores)
    )


def _list_changed_mounts(tx: Transaction, owners: Owners) -> Iterator[tuple[str, str, Mount]]:
    """Yield the stack, volume name and mount for the specs that a transaction stores."""
    for before, after in tx.rows():
        specs: tuple[ServiceSpec, ...] = ()
        if isinstance(after, Stack) and getattr(before, "spec", None) != after.spec:
            specs = after.spec.services
        elif isinstance(after, Service) and after.one_off is None:
            old = before.spec.task.run.mounts if isinstance(before, Service) else ()
            is_moved = before is not None and owners.stack_of(before) != owners.stack_of(after)
            specs = (after.spec,) if is_moved or old != after.spec.task.run.mounts else ()
        if specs and after is not None and (stack := owners.stack_of(after)):
            yield from ((stack, *use) for spec in specs for use in _list_volumes(spec, stack))


def _list_volumes(spec: ServiceSpec, stack: str) -> Iterator[tuple[str, Mount]]:
    return named_volumes(Service(id=ServiceId(""), name=spec.name, spec=spec), stack)


class _Claims:
    """The volumes that stacks had or were about to create before a transaction."""

    def __init__(self, owners: Owners) -> None:
        self._owners = owners
        self._names: dict[str, frozenset[str]] = {}

    def find_owner(self, stack: str, name: str) -> tuple[str, str]:
        """Return a volume that `name` may stand for and the other stack that owns it, if any."""
        view, prefix = self._owners.before, find_prefix(name)
        if (row := view.named(Volume, name)) is not None:
            return name, "" if row.stack == stack else row.stack
        for row in view.all(Volume) if prefix and prefix != name else ():
            is_foreign = row.stack not in ("", stack) and row.name.startswith(prefix)
            if is_foreign and _may_overlap(name, row.name):
                return row.name, row.stack
        # A row appears only once a task is scheduled, and never for some drivers.
        for other in (prefix[:index] for index, char in enumerate(prefix) if char == "_"):
            if other and other != stack and self._is_claimed(other, name):
                return name, other
        return name, ""

    def _is_claimed(self, stack: str, name: str) -> bool:
        names = self.of_stack(stack)
        if name in names:
            return True
        prefix = find_prefix(name)
        candidates = [
            other
            for other in names
            if other.startswith(f"{stack}_")
            and "{{" in name + other
            and (other.startswith(prefix) or name.startswith(find_prefix(other)))
        ]
        return len(candidates) > COMPARISONS_LIMIT or any(
            _may_overlap(name, other) for other in candidates
        )

    def of_stack(self, stack: str) -> frozenset[str]:
        """Return the volume names and templates that a stack can mount without another request."""
        if stack not in self._names:
            view = self._owners.before
            services = self._owners.services_by_stack.get(stack, ())
            specs = [spec for service in services for spec, _ in specs_needed(view, service)]
            if (row := view.named(Stack, stack)) is not None:
                specs += row.spec.services
                releases = (item for item in view.releases_of(row.id) if item.is_open)
                specs += (spec for release in releases for spec in release.list_specs())
            uses = (use for spec in specs for use in _list_volumes(spec, stack))
            self._names[stack] = frozenset(name for name, _ in uses)
        return self._names[stack]


def _may_overlap(first: str, second: str) -> bool:
    """Return whether two names with a common prefix, or templates for them, can be equal."""
    if "{{" in first and "{{" in second:
        shorter, longer = sorted((first, second), key=lambda name: len(find_prefix(name)))
        start = find_prefix(shorter)
        return not (shorter == start + SLOT and "_" in find_prefix(longer)[len(start) :])
    template, name = (first, second) if "{{" in first else (second, first)
    start, _, end = template.partition(SLOT)
    if "{{" not in start + end and "_" in name[len(start) : len(name) - len(end)]:
        return False  # A slot is a number or a node ID.
    return may_expand_to(template, name)
