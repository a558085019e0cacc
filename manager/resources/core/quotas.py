"""Counts what deployers have, and refuses changes beyond their quotas.

An object counts for the deployer who changed it last, whose name is written into its row in the
same transaction. After a change by an administrator it counts for no one.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

from skep.domain.base import Pairs, TaskId, encode, lookup, replace
from skep.domain.messages.control import DeployStackRequest
from skep.domain.options.types import INT64_MAX
from skep.domain.options.values import size_bytes
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import (
    Config,
    Network,
    Object,
    Registry,
    Revision,
    Secret,
    Service,
    Task,
    TaskUser,
    Volume,
    revision_id,
)
from skep.domain.rows.people import Usage, User
from skep.domain.rows.stacks import Stack, StackRevision
from skep.domain.spec.jobs import Overlap
from skep.domain.spec.service import FailureAction
from skep.domain.spec.storage import Mount
from skep.domain.volumes import is_named_late, is_node_local, slot_volumes
from skep.errors import CallError, Code
from skep.manager.allocator.core.subnets import DEPLOYERS_PART, pools_part
from skep.manager.orchestrator.core.schedule import ACTIVE_LIMIT
from skep.manager.services.revisions import stack_name
from skep.manager.store.core.tables import View
from skep.manager.store.core.transaction import Transaction

OWNED: tuple[type[Object], ...] = (
    Stack,
    Service,
    Revision,
    Network,
    Volume,
    Config,
    Secret,
    Registry,
    TaskUser,
    StackRevision,
)

_WORDS = {
    "tasks": "{} tasks",
    "objects": "{} services, networks, volumes, configs and other objects",
    "data_bytes": "{} bytes of configs, secrets and specs",
    "log_bytes": "{} bytes of log for each task",
}
# Each file of a log counts as this at least, since many small ones take a node's time.
_LOG_FILE_BYTES = 1 << 20


class Count(NamedTuple):
    """The share of objects in a quota. Services that are `everywhere` have a task on each node."""

    tasks: int = 0
    everywhere: int = 0
    objects: int = 0
    data_bytes: int = 0

    def plus(self, other: Count, sign: int = 1) -> Count:
        """The sum; the difference with a `sign` of -1."""
        return Count(*(mine + sign * more for mine, more in zip(self, other, strict=True)))


_NOTHING = Count()


class Owners:
    """An index of what each deployer has; see `skep.manager.reconciler.index`."""

    kinds = OWNED

    def __init__(self) -> None:
        self._totals: dict[str, Count] = {}
        # By kind and id: the store's changes lack the content of configs and secrets.
        self._known: dict[tuple[type[Object], str], tuple[str, Count]] = {}

    def of(self, user: str) -> Count:
        """The usage of one deployer."""
        return self._totals.get(user, _NOTHING)

    def usages(self, view: View) -> Iterator[Usage]:
        """The usage of every deployer who has anything."""
        for user, count in sorted(self._totals.items()):
            yield Usage(user=user, **_numbers(view, count))

    def change(self, view: View, old: Object | None, new: Object | None) -> None:
        changed: Any = new or old
        key = type(changed), changed.id
        known = self._known.pop(key, None)
        if known is not None:
            self._add(*known, -1)
        elif not changed.owner:
            return
        row = view.get(*key)
        if row is not None and row.owner:
            self._known[key] = row.owner, count_of(view, row)
            self._add(*self._known[key], 1)

    def _add(self, owner: str, count: Count, sign: int) -> None:
        total = self._totals.pop(owner, _NOTHING).plus(count, sign)
        if total != _NOTHING:
            self._totals[owner] = total

    def settle(self, view: View, at_once: int | None = None) -> bool:
        return True

    def check(self, view: View) -> None:
        other = Owners()
        for kind in self.kinds:
            for row in view.all(kind):
                other.change(view, None, row)
        assert self._totals == other._totals, f"{self._totals} is {other._totals}"


def count_usage(view: View, user: User) -> Count:
    """Count what a user has, without an index. This reads every row that can have an owner."""
    total = _NOTHING
    for kind in OWNED:
        for row in view.all(kind):
            if getattr(row, "owner", "") == user.id:
                total = total.plus(count_of(view, row))
    return total


def count_of(view: View, row: Object | None) -> Count:
    """The share of a quota that an object uses."""
    match row:
        case Service():
            times = _runs_at_once(row)
            if not row.spec.mode.is_counted:
                return Count(everywhere=times, objects=1)
            runs = () if row.job is None else row.job.active
            in_runs = sum(run.wanted for run in runs if not run.is_waiting)
            wanted = max(row.spec.replicas * times, in_runs, _after_rollback(view, row))
            return Count(tasks=wanted, objects=1)
        case Revision() | StackRevision():
            return Count(data_bytes=len(encode(row.spec)))
        case Stack():
            return Count(objects=1, data_bytes=len(encode(row.spec)))
        case Config() | Secret():
            return Count(objects=1, data_bytes=len(row.spec.data) + _size(row.spec.labels))
        case Network():
            return Count(objects=1, data_bytes=_size(row.spec.labels))
        case Volume():
            return Count(objects=1, data_bytes=_size((*row.labels, *row.driver_options)))
        case Registry() | TaskUser():
            return Count(objects=1)
    return _NOTHING


def _runs_at_once(service: Service) -> int:
    """The most runs that a job's schedule has at a time. No user's change begins them, so that no
    quota would be asked then."""
    schedule = service.spec.schedule
    return 1 if schedule is None or schedule.overlap is not Overlap.ALLOW else ACTIVE_LIMIT


def _after_rollback(view: View, service: Service) -> int:
    """The replicas that an update which fails brings back, when no quota is asked either."""
    update = service.update
    if update is None or not update.state.is_on_trial:
        return 0
    if update.policy.failure_action is not FailureAction.ROLLBACK:
        return 0
    base = view.get(Revision, revision_id(service.id, update.base_revision))
    return 0 if base is None else base.spec.replicas


def _size(pairs: Pairs) -> int:
    return sum(len(key) + len(value) for key, value in pairs)


def check_request(view: View, user: User | None, request: object) -> None:
    """Reject a growing stack that alone exceeds its user's quota, before any work is spent on it.
    `check_quota` does the exact count. Raises CallError."""
    request = getattr(request, "deploy", request)
    if user is None or not isinstance(request, DeployStackRequest):
        return
    spec, stack = request.spec, view.named(Stack, request.spec.name)
    if stack is None or len(spec.services) > len(stack.spec.services):
        _check(user, "objects", len(spec.services))


def check_quota(tx: Transaction, user: User, had: Count) -> None:
    """Refuse a transaction with which a user would have more than the quota, unless it adds nothing
    to that. `had` is what the user had before. Raises CallError."""
    total, added = had, _NOTHING
    for before, after in tuple(tx.rows()):
        was, now = count_of(tx, before), count_of(tx, after)
        if isinstance(after, Service):
            coming = _coming_volumes(tx, before, after, user.quota.objects)
            now = now.plus(Count(objects=coming))
        added = added.plus(now).plus(was, -1)
        total = total.plus(now)
        if getattr(before, "owner", "") == user.id:
            total = total.plus(was, -1)
        if (log_bytes := _log_bytes(after)) > _log_bytes(before):
            _check(user, "log_bytes", log_bytes)
    _check_subnets(tx, user)
    more = _numbers(tx, added)
    for name, number in _numbers(tx, total).items():
        if more[name] > 0:
            _check(user, name, number)


def _coming_volumes(view: View, before: Object | None, service: Service, limit: int) -> int:
    """The volumes that get their rows when a service's new tasks are placed, when no quota is
    asked. Those beyond the limit aren't counted."""
    spec, mounts = service.spec, service.spec.task.run.mounts
    if not mounts or service.is_removing:
        return 0
    old = before.spec if isinstance(before, Service) else None
    is_same = old is not None and (old.task.run.mounts, old.labels) == (mounts, spec.labels)
    if is_same and old is not None and old.replicas >= spec.replicas:
        return 0
    stack, found = stack_name(view, service), set[str]()
    last: dict[Mount, str] = {}
    for task in _slots(view, service):
        named = {
            mount: name
            for which in (is_node_local, is_named_late)
            for name, mount in slot_volumes(spec, task, stack, which)
        }
        found.update(name for name in named.values() if view.named(Volume, name) is None)
        # The others have the same names in all slots. This must not take long.
        mounts = tuple(
            mount
            for mount, name in named.items()
            if "{{" in mount.source and name != last.get(mount)
        )
        last = named
        if not mounts or len(found) > limit:
            break
        run = replace(spec.task.run, mounts=mounts)
        spec = replace(spec, task=replace(spec.task, run=run))
    return len(found)


def _slots(view: View, service: Service) -> Iterator[Task]:
    """A task for each slot of a service."""
    task = Task(id=TaskId(""), service_id=service.id, service_name=service.name, revision=0, slot=1)
    if service.spec.mode.is_counted:
        yield from (replace(task, slot=slot + 1) for slot in range(service.spec.replicas))
    else:
        yield from (replace(task, pinned_node_id=node.id) for node in view.all(Node))


def _check_subnets(tx: Transaction, user: User) -> None:
    """Refuse subnets that leave too few addresses for others' networks."""
    changed = {
        after.id: after
        for before, after in tx.rows()
        if isinstance(after, Network)
        and (not isinstance(before, Network) or before.more_subnets != after.more_subnets)
    }
    mine = (row for row in tx.all(Network) if row.owner == user.id or row.id in changed)
    if pools_part(tx, changed.values()) and pools_part(tx, mine) > DEPLOYERS_PART:
        raise CallError(
            Code.PERMISSION_DENIED,
            f"the subnets of {user.role.value} {user.id} would take more than {DEPLOYERS_PART:.0%} "
            "of the cluster's addresses for networks; choose narrower ones, or none at all",
        )


def set_owner(tx: Transaction, owner: str) -> None:
    """Write into each changed row whose quota it counts to."""
    for _, changed in tuple(tx.rows()):
        row: Any = changed
        if type(row) in OWNED and row.owner != owner:
            tx.update(replace(row, owner=owner))


def _log_bytes(row: Object | None) -> int:
    """The room for the log of each of a service's tasks."""
    if not isinstance(row, Service):
        return 0
    run = row.spec.task.run
    # Docker's clients send options of the engine's own drivers.
    size = lookup(run.container.log_options, "max-size")
    count = lookup(run.container.log_options, "max-file")
    try:
        each = run.log.max_bytes if size is None else size_bytes(size)
        return max(each, _LOG_FILE_BYTES) * (run.log.max_files if count is None else int(count))
    except ValueError:
        return INT64_MAX  # The engine may understand it.


def _numbers(view: View, count: Count) -> dict[str, int]:
    """A count by the names of a quota."""
    tasks = count.tasks + count.everywhere * view.count(Node)
    return {"tasks": tasks, "objects": count.objects, "data_bytes": count.data_bytes}


def _check(user: User, name: str, number: int) -> None:
    limit = getattr(user.quota, name)
    if number > limit:
        option = name.removesuffix("_bytes")
        raise CallError(
            Code.PERMISSION_DENIED,
            f"{user.role.value} {user.id} would have {_WORDS[name].format(number)}, and the limit "
            f"is {limit}; an admin can change it: skep user limit {user.id} --{option} N",
        )
