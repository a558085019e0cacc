"""Transactions, which buffer a function's writes until they are committed as a command.

A transaction sees its own writes. Its base may be another transaction: the store runs the functions
of many callers sequentially, each on top of the previous ones' writes.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any, TypeVar, cast

import msgspec

from skep.domain.compatibility import FEATURE_LEVEL
from skep.domain.groups import owner_of
from skep.domain.identity import Caller
from skep.domain.rows.objects import Object, Revision, Service, Task
from skep.domain.rows.releases import Release
from skep.domain.rows.states import desired_order, order
from skep.domain.spec.service import NAMESPACE
from skep.errors import CallError, Rejected
from skep.manager.database.store.core.command import WireChange, encode_row
from skep.manager.database.store.core.tables import (
    KINDS,
    NameKey,
    View,
    find_affinity_stack,
    name_key,
)

R = TypeVar("R", bound=Object)

# The version of an object that is not committed yet.
PENDING_VERSION = -1
_UNTOUCHED: Any = object()


class Transaction:
    """A set of writes on top of `base`.

    The base does not change during the transaction, because the store runs one transaction at a
    time, and only on the leader.

    Attributes:
        now_ns: Wall time stamped on written objects. It increases with every commit.
        caller: The user or node that made the call, if any.
        rejections: The errors so far, while they are collected; see `rejections.collect`.
    """

    def __init__(self, base: View, now_ns: int) -> None:
        self._outer = base
        # Reads skip a transaction that has written nothing.
        is_empty = isinstance(base, Transaction) and base.is_empty
        self._base: View = base._base if isinstance(base, Transaction) and is_empty else base
        self.now_ns = now_ns
        self.caller: Caller | None = None
        self.rejections: list[CallError | Rejected] | None = None
        self._written: dict[tuple[type[Object], str], Any] = {}
        # The same writes, indexed by kind and by name. Hundreds of functions may run in sequence,
        # and each checks whether a name is available.
        self._by_kind: dict[type[Object], dict[str, Any]] = {}
        self._names: dict[NameKey, str] = {}
        self._with_affinity: tuple[str, ...] = ()
        self._bound: dict[str, dict[str, None]] = {}
        self._dependents: dict[str, dict[str, None]] = {}

    def get(self, kind: type[R], id_: str) -> R | None:
        written: R | None = self._written.get((kind, id_), _UNTOUCHED)
        return self._base.get(kind, id_) if written is _UNTOUCHED else written

    def all(self, kind: type[R]) -> list[R]:
        return self._merge(kind, self._base.all(kind), lambda row: True)

    def count(self, kind: type[Object]) -> int:
        count = self._base.count(kind)
        for id_, row in self._by_kind.get(kind, {}).items():
            count += (row is not None) - (self._base.get(kind, id_) is not None)
        return count

    def named(self, kind: type[R], name: str, namespace: str = NAMESPACE) -> R | None:
        written = self._by_kind.get(kind, {}).get(self._names.get((kind, namespace, name), ""))
        if written is not None and (written.namespace, written.name) == (namespace, name):
            return cast("R", written)
        row = self._base.named(kind, name, namespace)
        return None if row is None or (kind, row.id) in self._written else row

    def tasks_of_service(self, service_id: str, *, include_extra: bool = False) -> list[Task]:
        def belongs(task: Task) -> bool:
            return task.service_id == service_id and (include_extra or not task.is_extra)

        rows = self._base.tasks_of_service(service_id, include_extra=include_extra)
        return self._merge(Task, rows, belongs)

    def tasks_of_node(self, node_id: str) -> list[Task]:
        rows = self._base.tasks_of_node(node_id)
        return self._merge(Task, rows, lambda task: task.node_id == node_id)

    def revisions_of(self, service_id: str) -> list[Revision]:
        rows = self._base.revisions_of(service_id)
        return self._merge(Revision, rows, lambda row: row.service_id == service_id)

    def releases_of(self, stack_id: str) -> list[Release]:
        rows = self._base.releases_of(stack_id)
        return self._merge(Release, rows, lambda row: row.stack_id == stack_id)

    def dependents_of(self, service_name: str) -> list[Service]:
        written = self._by_kind.get(Service, {})
        rows = [row for row in self._base.dependents_of(service_name) if row.id not in written]
        candidates = (written.get(id_) for id_ in self._dependents.get(service_name, ()))
        return rows + [row for row in candidates if row and owner_of(row.spec) == service_name]

    def tasks_bound_to(self, task_id: str) -> list[Task]:
        written = self._by_kind.get(Task, {})
        rows = [task for task in self._base.tasks_bound_to(task_id) if task.id not in written]
        return rows + [task for id_ in self._bound.get(task_id, ()) if (task := written.get(id_))]

    def uses_affinity(self, stack_id: str | None) -> bool:
        return stack_id in self._with_affinity or self._base.uses_affinity(stack_id)

    def create(self, row: Object) -> None:
        """Add a new object."""
        assert self.get(type(row), row.id) is None, f"{KINDS[type(row)]}={row.id} exists"
        row = msgspec.structs.replace(
            row, version=PENDING_VERSION, created_at_ns=self.now_ns, updated_at_ns=self.now_ns
        )
        self._write(type(row), row.id, row)

    def update(self, row: Object) -> None:
        """Replace an object. A task's state may only move forward."""
        old = self.get(type(row), row.id)
        assert old is not None, f"{KINDS[type(row)]}={row.id} does not exist"
        if type(row) is Task:
            _check_forward(cast("Task", old), row)
        row = msgspec.structs.replace(
            row, version=PENDING_VERSION, created_at_ns=old.created_at_ns, updated_at_ns=self.now_ns
        )
        self._write(type(row), row.id, row)

    def remove(self, kind: type[Object], id_: str) -> None:
        """Delete an object, if it exists."""
        self._write(kind, id_, None)

    def discard_write(self, kind: type[Object], id_: str) -> None:
        """Discard this transaction's write to an object."""
        self._written.pop((kind, id_), None)
        self._by_kind.get(kind, {}).pop(id_, None)

    def merge(self, inner: Transaction) -> None:
        """Add the writes of a transaction that was based on this one."""
        assert inner._outer is self
        self._with_affinity += inner._with_affinity
        for owner_id, task_ids in inner._bound.items():
            self._bound.setdefault(owner_id, {}).update(task_ids)
        for name, service_ids in inner._dependents.items():
            self._dependents.setdefault(name, {}).update(service_ids)
        if not self._written:
            self._written, self._by_kind, self._names = inner._written, inner._by_kind, inner._names
            return
        for key, row in inner._written.items():
            # Keep rows in the order of their last write.
            self._written.pop(key, None)
            self._written[key] = row
        for kind, rows in inner._by_kind.items():
            self._by_kind.setdefault(kind, {}).update(rows)
        self._names.update(inner._names)

    def changes(self, level: int = FEATURE_LEVEL) -> list[WireChange]:
        """Return the writes in order, encoded for a command of a feature level."""
        return [
            encode_row(row, level) if row is not None else WireChange(kind=KINDS[kind], id=id_)
            for (kind, id_), row in self._written.items()
        ]

    def rows(self) -> Iterator[tuple[Object | None, Object | None]]:
        """Yield a (before, after) pair for each object that this transaction wrote."""
        for (kind, id_), row in self._written.items():
            yield self._base.get(kind, id_), row

    @property
    def base(self) -> View:
        """The state before this transaction."""
        return self._base

    @property
    def base_writes(self) -> Mapping[tuple[type[Object], str], Any]:
        """The writes of earlier functions in the same command, by kind and ID.

        Removed rows are None.
        """
        if not isinstance(self._base, Transaction):
            return {}
        earlier = self._base.base_writes
        return {**earlier, **self._base._written} if earlier else self._base._written

    @property
    def kinds(self) -> Collection[type[Object]]:
        """The kinds of the written rows."""
        return self._by_kind.keys()

    @property
    def is_empty(self) -> bool:
        """Whether nothing was written."""
        return not self._written

    def _write(self, kind: type[Object], id_: str, row: Object | None) -> None:
        self._written[(kind, id_)] = row
        self._by_kind.setdefault(kind, {})[id_] = row
        key = None if row is None else name_key(row)
        if key is not None:
            self._names[key] = id_
            if type(row) is Service and (owner := owner_of(row.spec)):
                self._dependents.setdefault(owner, {})[id_] = None
            if (stack_id := find_affinity_stack(row)) and stack_id not in self._with_affinity:
                self._with_affinity += (stack_id,)
        elif type(row) is Task:
            for owner_id in row.owner_task_ids:
                self._bound.setdefault(owner_id, {})[id_] = None

    def _merge(self, kind: type[R], base: Iterable[R], belongs: Any) -> list[R]:
        written = self._by_kind.get(kind)
        if not written:
            return list(base)
        rows = [row for row in base if row.id not in written]
        return rows + [row for row in written.values() if row is not None and belongs(row)]


def _check_forward(old: Task, new: Task) -> None:
    before, after = old.status.state, new.status.state
    if before is not after:
        assert order(after) >= order(before), _describe_transition(old, new)
    if old.desired_state is not new.desired_state:
        is_forward = desired_order(new.desired_state) >= desired_order(old.desired_state)
        assert is_forward, _describe_transition(old, new)
    is_moved = old.node_id is not None and new.node_id != old.node_id
    assert not is_moved, f"{_describe_transition(old, new)}: a task cannot move to another node"


def _describe_transition(old: Task, new: Task) -> str:
    return (
        f"task={old.id} state={old.status.state.value}->{new.status.state.value} "
        f"desired={old.desired_state.value}->{new.desired_state.value}"
    )
