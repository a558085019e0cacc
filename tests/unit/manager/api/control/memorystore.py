"""An in-memory store with helpers that call the control API's mutations."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any, TypeVar

from skep.domain.base import replace
from skep.domain.messages.control import (
    CreateServiceRequest,
    DeployStackRequest,
    RemoveNodeRequest,
    RemoveRequest,
    RollbackServiceRequest,
    UpdateServiceRequest,
)
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Object, Revision, Service, Task
from skep.domain.rows.releases import Release, ReleaseKind
from skep.domain.rows.stacks import Stack
from skep.domain.rows.states import DesiredState
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.service import ServiceSpec, StackSpec
from skep.manager.api.control.core.services import (
    create_service,
    rollback_service,
    update_service,
)
from skep.manager.api.control.core.stacks import deploy_stack
from skep.manager.database.store.core.command import Database, encode_command
from skep.manager.database.store.core.tables import Tables
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.workloads.stacks.core.releases import progress, records, rollback
from tests.unit.manager.build import task

T = TypeVar("T")


def fail_release(tx: Transaction, stack: str, service: str, reason: str = "unhealthy") -> None:
    """Fail the stack's latest open release because of a service."""
    row = tx.named(Stack, stack)
    assert row is not None
    rollback.fail(tx, records.list_open(tx, row.id)[0], service, reason)


class MemoryStore:
    """An in-memory store with helpers that call the control API's mutations."""

    def __init__(self, *rows: Object) -> None:
        self.database = Database()
        self._ids = 0
        self.elapsed_ns = 0
        for row in rows:
            self.transact(lambda tx, row=row: tx.create(row))

    @property
    def tables(self) -> Tables:
        return self.database.tables

    def transact(self, fn: Callable[..., T]) -> T:
        version = self.database.version + 1
        now_ns = version * 10 + self.elapsed_ns
        tx = Transaction(self.tables, now_ns)
        result = fn(tx)
        if not tx.is_empty:
            self.database.apply(version, encode_command(now_ns, tx.changes()))
            self.tables.check_invariants()
        return result

    def complete(self, stack: str = "shop") -> None:
        """Commit the stack's open releases as if all of their services were healthy."""

        def write(tx: Transaction) -> None:
            row = tx.named(Stack, stack)
            assert row is not None
            for release in reversed(records.list_open(tx, row.id)):
                if release.kind is not ReleaseKind.UPDATE:
                    progress.commit(tx, records.get_stack(tx, row.id), release)

        self.transact(write)

    def release(self, stack: str = "shop") -> Release:
        """Return the stack's latest open release."""
        row = self.tables.named(Stack, stack)
        assert row is not None
        return records.list_open(self.tables, row.id)[0]

    def new_id(self) -> str:
        self._ids += 1
        return f"id{self._ids}"

    def call(self, mutation: Callable[..., T], tx: Transaction, request: object) -> T:
        """Call a mutation, passing it an ID generator if it takes one."""
        sources = (self.new_id,) if "new_id" in inspect.signature(mutation).parameters else ()
        return mutation(tx, request, *sources)

    def create(self, spec: ServiceSpec) -> Service:
        request = CreateServiceRequest(request_id="r", spec=spec)
        return self.transact(lambda tx: create_service(tx, request, self.new_id))

    def update(self, spec: ServiceSpec, **fields: Any) -> Service:
        request = UpdateServiceRequest(request_id="r", **{"ref": spec.name, "spec": spec, **fields})
        return self.transact(lambda tx: update_service(tx, request, self.new_id))

    def deploy(
        self,
        *specs: ServiceSpec,
        name: str = "shop",
        prune: bool = False,
        preserve_replicas: tuple[str, ...] = (),
        **fields: Any,
    ) -> Any:
        stack = StackSpec(name=name, services=specs, preserve_replicas=preserve_replicas)
        request = DeployStackRequest(request_id="r", spec=stack, prune=prune, **fields)
        return self.transact(lambda tx: deploy_stack(tx, request, self.new_id))

    def remove(
        self,
        mutation: Callable[..., Any],
        ref: str,
        kind: type[RemoveRequest | RemoveNodeRequest] = RemoveRequest,
    ) -> Any:
        return self.transact(lambda tx: self.call(mutation, tx, kind(request_id="r", ref=ref)))

    def settle_update(self, name: str = "web") -> None:
        """Mark the service's update as completed, so that no automatic rollback can follow."""
        service = self.service(name)
        assert service.update is not None
        done = replace(service.update, state=UpdateState.COMPLETED)
        self.transact(lambda tx: tx.update(replace(service, update=done)))

    def abort_update(self, spec: ServiceSpec) -> None:
        """Update the service to `spec`, then roll it back once one task has the new spec.

        That task keeps running until the rollback replaces it.
        """
        service = self.update(spec)
        row = replace(task(), service_id=service.id, revision=service.revision)
        self.transact(lambda tx: tx.create(row))
        request = RollbackServiceRequest(request_id="r", ref=spec.name)
        self.transact(lambda tx: rollback_service(tx, request))

    def stop_tasks(self) -> None:
        """Set the desired state of every task to SHUTDOWN."""
        for row in tuple(self.tables.all(Task)):
            stopping = replace(row, desired_state=DesiredState.SHUTDOWN)
            self.transact(lambda tx, row=stopping: tx.update(row))

    def service(self, name: str = "web") -> Service:
        service = self.tables.named(Service, name)
        assert service is not None
        return service

    def content(self) -> list[Object]:
        kinds: tuple[type[Object], ...] = (Node, Service, Revision, Task, Stack, Release)
        return [row for kind in kinds for row in self.tables.all(kind)]
