"""Client for restoring and verifying scheduled backups, and for recovering services."""

from __future__ import annotations

from skep.client.calls import ResourceClient
from skep.domain.messages.restores import (
    RecoverServiceRequest,
    RecoveryChoice,
    RecoveryPlan,
    RestoreBackupRequest,
)
from skep.domain.rows.operations import Operation


class Restores(ResourceClient):
    """Starts restores and verifications. `Operations` lists, follows and cancels them."""

    async def start(  # noqa: PLR0913 - the options are keyword-only
        self,
        volume: str,
        *,
        backup: str = "",
        retained: str = "",
        at_ns: int | None = None,
        slot: int | None = None,
        to: str = "",
        preview: str = "",
        node: str = "",
        ignore_budget: bool = False,
        no_retain: bool = False,
        dry_run: bool = False,
    ) -> Operation:
        """Start restoring a backup. By default, the latest backup replaces the volume's data.

        Args:
            volume: Name of the volume that was backed up.
            backup: ID or unique ID prefix of the backup.
            retained: Restore this entry of `Ledger.retained` instead of a backup. It is
                identified by its ID or, if it has none, by its node.
            at_ns: Select the latest backup at or before this Unix time, in nanoseconds.
            slot: Select the backups of this replica, if replicas have separate copies.
            to: Restore into a new volume with this name.
            preview: Restore into this preview of the volume's stack.
            node: Name or ID of the node that receives the data.
            ignore_budget: Stop the services even if that exceeds a disruption budget.
            no_retain: Delete the replaced data instead of retaining it for three days.
                If both may not fit, it is deleted first, and cannot be put back after a failure.
            dry_run: Validate the request without starting the restore.

        Returns:
            The operation. Its `restore` has the selected backup and the services that it stops.

        Raises:
            NotFound: No backup or retained copy matches.
            PermissionDenied: The stack does not offer the volume to the preview.
            FailedPrecondition: The backup is unusable, the volume is already being restored, its
                services may not be stopped now, or no node is eligible.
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
            retained=retained,
            no_retain=no_retain,
            dry_run=dry_run,
        )
        return await self._caller.call("RestoreBackup", request, Operation)

    async def verify(  # noqa: PLR0913 - the options are keyword-only
        self,
        volume: str,
        *,
        check: str = "",
        backup: str = "",
        at_ns: int | None = None,
        slot: int | None = None,
        node: str = "",
    ) -> Operation:
        """Start restoring a backup into a scratch volume, and checking it in an isolated task.

        Args:
            volume: Name of the volume that was backed up.
            check: A shell command. Defaults to the service's `x-backup.verify`.
            backup: ID or unique ID prefix of the backup. Defaults to the latest backup.
            at_ns: Select the latest backup at or before this Unix time, in nanoseconds.
            slot: Select the backups of this replica, if replicas have separate copies.
            node: Name or ID of the node that runs the check.

        Returns:
            The verification. See `Operations.wait`.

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
        return await self._caller.call("RestoreBackup", request, Operation)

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

    async def recover(
        self, service: str, choice: RecoveryChoice, *, node: str = "", no_retain: bool = False
    ) -> Operation:
        """Start recovering a service on another node. The old node's files are retained.

        Args:
            service: Name, ID, or unique ID prefix of the service.
            choice: One of the choices from `plan_recovery`.
            node: Name or ID of the node that receives the data.
            no_retain: Delete any files that this node has under the volumes' names, instead of
                retaining them.

        Returns:
            The restore. See `Operations.wait`.

        Raises:
            FailedPrecondition: The choice no longer applies, or no node is eligible.
        """
        request = RecoverServiceRequest(
            request_id=self._caller.ids.new_id(),
            ref=service,
            backups=tuple(backup.id for backup in choice.backups),
            empty=choice.empty,
            no_retain=no_retain,
            node=node,
        )
        return await self._caller.call("RecoverService", request, Operation)
