"""Operations that restore and verify scheduled backups, and recover services."""

from __future__ import annotations

import inspect
from collections.abc import Callable

from skep.client.calls import ResourceClient
from skep.client.errors import (
    FailedPrecondition,
    NotConverged,
    NotFound,
    OutcomeUnknown,
    Unavailable,
)
from skep.domain.messages.restores import (
    CancelRestoreRequest,
    ListRestoresRequest,
    ListRestoresResponse,
    RecoverServiceRequest,
    RecoveryChoice,
    RecoveryPlan,
    RestoreBackupRequest,
)
from skep.domain.rows.restores import Restore

POLL_S = 0.25
# How long waiting continues without a leader. Elections take about a second.
OUTAGE_LIMIT_S = 60.0


class Restores(ResourceClient):
    """Operations on restores. The leader runs them, so they continue without the client."""

    async def start(  # noqa: PLR0913 - the options are keyword-only
        self,
        volume: str,
        *,
        backup: str = "",
        at_ns: int | None = None,
        slot: int | None = None,
        to: str = "",
        preview: str = "",
        node: str = "",
        ignore_budget: bool = False,
        dry_run: bool = False,
    ) -> Restore:
        """Start restoring a backup. By default, the latest backup replaces the volume's data.

        Args:
            volume: Name of the volume that was backed up.
            backup: ID or unique ID prefix of the backup.
            at_ns: Select the latest backup at or before this Unix time, in nanoseconds.
            slot: Select the backups of this replica, if replicas have separate copies.
            to: Restore into a new volume with this name.
            preview: Restore into this preview of the volume's stack.
            node: Name or ID of the node that receives the data.
            ignore_budget: Stop the services even if that exceeds a disruption budget.
            dry_run: Validate the request without starting the restore.

        Returns:
            The restore, with the selected backup and the services that it stops. See `wait`.

        Raises:
            NotFound: No backup matches.
            PermissionDenied: The stack does not offer the volume to the preview.
            FailedPrecondition: The backup is unusable, the volume is busy, or no node is eligible.
        """
        request = RestoreBackupRequest(
            request_id=self._caller.ids.new_id(),
            volume=volume,
            backup=backup,
            at_ns=at_ns,
            slot=slot,
            to=to,
            preview=preview,
            node=node,
            ignore_budget=ignore_budget,
            dry_run=dry_run,
        )
        return await self._caller.call("RestoreBackup", request, Restore)

    async def verify(  # noqa: PLR0913 - the options are keyword-only
        self,
        volume: str,
        *,
        check: str = "",
        backup: str = "",
        at_ns: int | None = None,
        slot: int | None = None,
        node: str = "",
    ) -> Restore:
        """Start restoring a backup into a scratch volume, and checking it in an isolated task.

        Args:
            volume: Name of the volume that was backed up.
            check: A shell command. Defaults to the service's `x-backup.verify`.
            backup: ID or unique ID prefix of the backup. Defaults to the latest backup.
            at_ns: Select the latest backup at or before this Unix time, in nanoseconds.
            slot: Select the backups of this replica, if replicas have separate copies.
            node: Name or ID of the node that runs the check.

        Returns:
            The verification. See `wait`.

        Raises:
            NotFound: No backup matches.
            PermissionDenied: The caller's permissions or quota do not allow the task.
            FailedPrecondition: The backup is unusable, or no node is eligible.
        """
        request = RestoreBackupRequest(
            request_id=self._caller.ids.new_id(),
            volume=volume,
            backup=backup,
            at_ns=at_ns,
            slot=slot,
            verify=True,
            check=check,
            node=node,
        )
        return await self._caller.call("RestoreBackup", request, Restore)

    async def plan_recovery(self, service: str) -> RecoveryPlan:
        """List the ways to recover a service whose data is lost or on a node that is down.

        Args:
            service: Name, ID, or unique ID prefix of the service.

        Returns:
            The affected volumes, the choices, and what each choice loses.

        Raises:
            NotFound: The service does not exist.
            FailedPrecondition: The service has nothing to recover.
        """
        return await self._get("PlanRecovery", service, RecoveryPlan, allow_stale=False)

    async def recover(self, service: str, choice: RecoveryChoice, *, node: str = "") -> Restore:
        """Start recovering a service on another node. The old node's files are retained.

        Args:
            service: Name, ID, or unique ID prefix of the service.
            choice: One of the choices from `plan_recovery`.
            node: Name or ID of the node that receives the data.

        Returns:
            The restore. See `wait`.

        Raises:
            FailedPrecondition: The choice no longer applies, or no node is eligible.
        """
        request = RecoverServiceRequest(
            request_id=self._caller.ids.new_id(),
            ref=service,
            backups=tuple(backup.id for backup in choice.backups),
            empty=choice.empty,
            node=node,
        )
        return await self._caller.call("RecoverService", request, Restore)

    async def cancel(self, ref: str, *, force: bool = False) -> Restore:
        """Cancel a restore. The leader puts the previous data back and restarts the services.

        Args:
            ref: ID or unique ID prefix of the restore.
            force: If the restore is already reverting, stop waiting for its node. The volume may
                then be unusable until it is restored again.

        Returns:
            The restore, which may still be reverting.

        Raises:
            NotFound: The restore does not exist.
            FailedPrecondition: The restore has already succeeded or failed.
        """
        request = CancelRestoreRequest(request_id=self._caller.ids.new_id(), ref=ref, force=force)
        return await self._caller.call("CancelRestore", request, Restore)

    async def get(self, ref: str) -> Restore:
        """Get a restore.

        Args:
            ref: ID or unique ID prefix of the restore.

        Returns:
            The restore.

        Raises:
            NotFound: No retained restore matches, or several do.
        """
        request = ListRestoresRequest(ref=ref)
        response = await self._caller.call("ListRestores", request, ListRestoresResponse)
        if len(response.restores) != 1:
            raise NotFound(f"restore {ref!r} not found, or the ID prefix is ambiguous")
        return response.restores[0]

    async def list(self) -> tuple[Restore, ...]:
        """List the active and recent restores and verifications in the caller's stacks.

        Returns:
            The restores, oldest first.

        Raises:
            Unavailable: No manager responded in time.
        """
        request = ListRestoresRequest()
        return (await self._caller.call("ListRestores", request, ListRestoresResponse)).restores

    async def wait(
        self,
        ref: str,
        *,
        timeout_s: float | None = None,
        progress: Callable[[Restore], object] | None = None,
    ) -> Restore:
        """Wait until a restore has succeeded.

        Args:
            ref: ID or unique ID prefix of the restore.
            timeout_s: Maximum time to wait, in seconds. The restore continues after a timeout.
            progress: Called with the restore whenever it has changed.

        Returns:
            The completed restore.

        Raises:
            FailedPrecondition: The restore failed or was canceled.
            NotConverged: The timeout expired.
        """
        clock, version = self._caller.clock, 0
        started_at = seen_at = clock.now()
        while timeout_s is None or clock.now() - started_at <= timeout_s:
            try:
                restore = await self.get(ref)
            except (Unavailable, OutcomeUnknown):
                if clock.now() - seen_at > OUTAGE_LIMIT_S:
                    raise
                continue
            is_changed, version, seen_at = restore.version != version, restore.version, clock.now()
            if progress and is_changed and inspect.isawaitable(result := progress(restore)):
                await result
            if restore.is_finished and restore.error:
                raise FailedPrecondition(restore.error)
            if restore.is_finished:
                return restore
            await clock.sleep(POLL_S)
        raise NotConverged(f"restore {ref} has not finished within {timeout_s:g} s")
