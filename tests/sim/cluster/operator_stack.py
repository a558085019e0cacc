"""The operator's model of its stack: what a deploy prunes, and what a rollback undoes.

Rollbacks are taken from the committed history rather than polled, so the model sends no requests
and leaves the traces of runs without a rollback unchanged.
"""

from __future__ import annotations

from collections.abc import Sequence

from skep.domain.messages.control import DeployStackResponse
from skep.domain.rows.objects import Service
from skep.domain.spec.service import ServiceSpec
from tests.sim.checkers.stack_rollbacks import StackRollback, StackRollbackChecker

STACK = "stack"


class StackModel:
    """Applies deploys and automatic rollbacks to `wanted`, the operator's expected specs.

    A rollback can commit while a response is in flight. It therefore stays pending until the
    operator calls `sync` between two actions, and is ordered against writes by revision number.
    """

    def __init__(self, wanted: dict[str, ServiceSpec], history: StackRollbackChecker) -> None:
        self._wanted = wanted
        self._history = history
        self._pruned: dict[str, ServiceSpec] = {}
        self._acknowledged_revisions: dict[str, int] = {}
        self._written: list[ServiceSpec] = []
        self._rollbacks_applied = 0
        self._recreations_applied = 0

    def has_pending_changes(self) -> bool:
        """Return whether `sync` has anything to apply."""
        return bool(self._pending() or self._list_recreated())

    def is_removed_by_rollback(self, name: str) -> bool:
        """Return whether a pending rollback removes this service."""
        is_member = name.startswith(f"{STACK}_")
        return is_member and any(name not in rollback.specs for rollback in self._pending())

    def is_restored_by_rollback(self, service: Service) -> bool:
        """Return whether a pending rollback wrote the service's current revision."""
        rows = (rollback.restored.get(service.name) for rollback in self._pending())
        return any(
            row and (row.number, row.spec) == (service.revision, service.spec) for row in rows
        )

    def list_unpruned(self) -> list[str]:
        """Return the services that a deploy dropped, but paused before removing."""
        return [name for name in self._history.list_unpruned(STACK) if name not in self._wanted]

    def may_wait_for(self, old: ServiceSpec, new: ServiceSpec) -> bool:
        """Return whether a deploy of both specs may delay `old` until `new` has taken over.

        A rollback may have given the service an earlier volume or alias. This model cannot predict
        such a deploy, because it expects each spec to apply at once.
        """
        taken = _list_transferable(new) - _list_transferable(old)
        earlier = (spec for spec in self._written if spec.name == old.name)
        return any(taken & _list_transferable(spec) for spec in earlier)

    def record_write(self, service: Service) -> None:
        """Record an acknowledged write, which overrides earlier rollbacks of the service."""
        self._acknowledged_revisions[service.name] = service.revision
        self._written.append(service.spec)

    def record_deploy(self, specs: Sequence[ServiceSpec], response: DeployStackResponse) -> None:
        """Record an acknowledged deploy, which overrides earlier rollbacks of the stack."""
        self.sync(before=response.stack.revision)
        previous = self._pruned | {name: self._wanted.pop(name) for name in self._members()}
        self._written += specs
        self._wanted.update((spec.name, spec) for spec in specs)
        self._pruned = {name: spec for name, spec in previous.items() if name not in self._wanted}
        for name in response.created:
            self._acknowledged_revisions.pop(name, None)

    def sync(self, before: float = float("inf")) -> None:
        """Apply the pending rollbacks with a stack revision lower than `before`."""
        for rollback in self._pending():
            if rollback.revision < before:
                self._apply(rollback)
                self._rollbacks_applied += 1
        for revision, spec in self._list_recreated():
            if revision < before:
                self._wanted[spec.name] = spec
                self._acknowledged_revisions.pop(spec.name, None)
                self._recreations_applied += 1

    def _apply(self, rollback: StackRollback) -> None:
        for name in self._members():
            if name not in rollback.specs:
                del self._wanted[name]
        # Pruning happens at the end of an update, so a rollback cancels it.
        for name, spec in self._pruned.items():
            if name in rollback.specs and name not in rollback.missing:
                self._wanted[name] = spec
        # The other services are pruned by independent releases, which may still fail too.
        self._pruned = {n: spec for n, spec in self._pruned.items() if n not in rollback.specs}
        for name, row in rollback.restored.items():
            if name in self._wanted and row.number > self._acknowledged_revisions.get(name, 0):
                self._wanted[name] = row.spec

    def _members(self) -> list[str]:
        return [name for name in self._wanted if name.startswith(f"{STACK}_")]

    def _pending(self) -> list[StackRollback]:
        return self._history.list_rollbacks(STACK)[self._rollbacks_applied :]

    def _list_recreated(self) -> list[tuple[int, ServiceSpec]]:
        own = [item for item in self._history.recreated if item[1].name.startswith(f"{STACK}_")]
        return own[self._recreations_applied :]


def _list_transferable(spec: ServiceSpec) -> set[str]:
    """Return a spec's volumes, and its networks, on which all services have the same alias."""
    volumes = {mount.source for mount in spec.task.run.mounts}
    return volumes | {use.network for use in spec.task.networks}
