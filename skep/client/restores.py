"""Client for restoring and verifying scheduled backups, and for recovering volumes."""

from __future__ import annotations

from skep.client.calls import ResourceClient
from skep.domain.messages.restores import (
    PlanRecoveryRequest,
    RecoverVolumeRequest,
    RecoveryAction,
    RecoveryChoice,
    RecoveryPlan,
    RecoveryResult,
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

    async def plan_recovery(
        self, ref: str, *, action: RecoveryAction | None = None, node: str = "", source: str = ""
    ) -> RecoveryPlan:
        """List the choices for data that is lost, is on a node that is down, or needs a decision.

        Args:
            ref: A volume or host path, or a service for all volumes that it had on one node.
            action: If several copies need a decision, prefer one that has this choice.
            node: Prefer the copy whose files are on this node.
            source: Select the copy that was on the node with this name.

        Returns:
            The affected volumes, the choices, and what each choice loses.

        Raises:
            NotFound: There is no such volume, service or node.
            FailedPrecondition: There is nothing to recover.
        """
        request = PlanRecoveryRequest(ref=ref, action=action, node=node, source=source)
        return await self._caller.call("PlanRecovery", request, RecoveryPlan)

    async def recover(
        self,
        ref: str,
        choice: RecoveryChoice | RecoveryAction,
        *,
        node: str = "",
        source: str = "",
        no_retain: bool = False,
    ) -> RecoveryResult:
        """Carry out a choice. Any files that it replaces are retained.

        Args:
            ref: A volume or host path, or a service for all volumes that it had on one node.
            choice: One of the choices from `plan_recovery`, or an action that needs no backup.
            node: Name or ID of the node that receives the data, or that has the existing files.
            source: Select the copy that was on the node with this name.
            no_retain: Delete the replaced files instead of retaining them.

        Returns:
            The result. If it has an operation, see `Operations.wait`.

        Raises:
            NotFound: There is no such volume, service or node.
            FailedPrecondition: The choice does not apply, or no node is eligible.
        """
        if isinstance(choice, RecoveryAction):
            choice = RecoveryChoice(action=choice)
        request = RecoverVolumeRequest(
            request_id=self._caller.ids.new_id(),
            ref=ref,
            action=choice.action,
            source=source,
            backups=tuple(backup.id for backup in choice.backups),
            empty=choice.empty,
            no_retain=no_retain,
            node=node or choice.node,
        )
        return await self._caller.call("RecoverVolume", request, RecoveryResult)
