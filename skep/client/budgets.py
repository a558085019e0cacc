"""Client for overriding disruption budgets, and helpers for waits that a budget prolongs."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from skep.client.calls import ResourceClient
from skep.domain.messages.control import (
    OverrideBudgetRequest,
    OverrideBudgetResponse,
    OverrideScope,
    ServiceView,
)


class Budgets(ResourceClient):
    """Operations on disruption budgets."""

    async def override(
        self,
        scope: OverrideScope,
        ref: str,
        *,
        revision: int | None = None,
        services: Sequence[str] = (),
    ) -> bool:
        """Let an operation that is in progress stop tasks regardless of disruption budgets.

        This can cost a clustered application its quorum. The override ends with the operation, and
        does not extend to an automatic rollback.

        Args:
            scope: The kind of object that `ref` names, which selects the operation.
            ref: Name, ID, or unique ID prefix of the service, stack, task or node.
            revision: If set, do nothing unless the service or stack is at this revision.
            services: For a stack, the services to apply the override to. Defaults to all.

        Returns:
            Whether such an operation is in progress.

        Raises:
            NotFound: The object does not exist.
            FailedPrecondition: The node is not being drained.
            PermissionDenied: The caller may not change the object.

        Example:
            service = await cluster.services.restart("db")
            await cluster.budgets.override(OverrideScope.SERVICE, "db", revision=service.revision)
        """
        request = OverrideBudgetRequest(
            request_id=self._caller.ids.new_id(),
            ref=ref,
            scope=scope,
            revision=revision,
            services=tuple(services),
        )
        response = await self._caller.call("OverrideBudget", request, OverrideBudgetResponse)
        return response.is_applied


def budget_waits(views: Iterable[ServiceView]) -> dict[str, str]:
    """Return what each service that is blocked by its disruption budget waits for, by ID."""
    return {view.service.id: view.service.budget_wait for view in views if view.service.budget_wait}
