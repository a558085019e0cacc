"""Methods of the Control service that are imported on their first call.

A manager therefore spends no memory on features that its cluster does not use. A handler is named
after its method: `run_backup` implements RunBackup.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

CALL_DEADLINE_S = 120.0
"""How long a manager waits for the leader to respond to a method of the type CALL."""

Handler = Callable[..., Any]


class MethodType(enum.Enum):
    """How a handler is called."""

    MUTATION = "mutation"
    """A write, with the same signature as those in `skep.manager.api.control.service`."""
    READ = "read"
    """`(context, request) -> response`, optionally async. It honors `allow_stale`."""
    CALL = "call"
    """`async (context, request) -> response`, which performs I/O on the leader."""


class FeatureMethod(NamedTuple):
    """A method of an optional feature."""

    type: MethodType
    name: str
    load_feature: Callable[[], Sequence[Handler]]

    def load(self) -> Handler:
        """Import the feature, and return the method's handler."""
        (handler,) = (item for item in self.load_feature() if get_method_name(item) == self.name)
        return handler


def get_method_name(handler: Handler) -> str:
    """Return the name of the method that a function implements."""
    return "".join(word.capitalize() for word in handler.__name__.split("_"))


def _load_operations() -> Sequence[Handler]:
    from skep.manager.operations import api

    writes = api.start_operation, api.schedule_operation, api.cancel_operation
    return *writes, api.list_operations, api.get_operation, api.plan_operation


def _load_moves() -> Sequence[Handler]:
    from skep.manager.operations.moves import reads
    from skep.manager.operations.moves.core import api

    return api.move_volumes, reads.plan_drain


def _load_reboots() -> Sequence[Handler]:
    from skep.manager.operations.reboots import reads
    from skep.manager.operations.reboots.core import api

    return api.reboot_nodes, reads.plan_reboot


def _load_upgrades() -> Sequence[Handler]:
    from skep.manager.operations.upgrades.core import api

    return (api.upgrade_nodes,)


def _load_backups() -> Sequence[Handler]:
    from skep.manager.operations.backups import api
    from skep.manager.operations.backups.core.destinations import remove_backup_destination

    lists = api.list_backups, api.list_backup_destinations
    reads = api.get_backup_policy, api.get_recovery_key
    calls = api.set_backup_policy, api.set_backup_destination, api.get_backup_usage
    return *lists, *reads, *calls, api.run_backup, api.remove_backup, remove_backup_destination


def _load_restores() -> Sequence[Handler]:
    from skep.manager.operations.restores import reads
    from skep.manager.operations.restores.core import recovery, requests
    from skep.manager.workloads.resources.core.volumes import remove_retained_copy

    writes = requests.restore_backup, recovery.recover_volume, remove_retained_copy
    return *writes, reads.plan_recovery


def _load_recovery() -> Sequence[Handler]:
    from skep.manager.operations.recovery.core import progress

    return progress.continue_recovery, progress.resume_cluster


def _load_notifications() -> Sequence[Handler]:
    from skep.manager.controllers.notifications import main
    from skep.manager.controllers.notifications.core import channels

    return main.add_channel, main.test_channel, main.get_notifications, channels.remove_channel


def _load_image_checks() -> Sequence[Handler]:
    from skep.manager.controllers.image_checks.api import check_images

    return (check_images,)


def _load_git() -> Sequence[Handler]:
    from skep.manager.controllers.git import api
    from skep.manager.controllers.git.core import requests

    calls = api.follow_stack, api.get_recipient, api.request_polls
    return *calls, requests.unfollow_stack


def _load_certificates() -> Sequence[Handler]:
    from skep.manager.cluster.certificate_api import add_domain
    from skep.manager.cluster.certificates.core.domains import remove_domain
    from skep.manager.cluster.certificates.core.plan import retry_certificates

    return add_domain, remove_domain, retry_certificates


def _declare(
    load: Callable[[], Sequence[Handler]], *, writes: str = "", reads: str = "", calls: str = ""
) -> dict[str, FeatureMethod]:
    names_by_type = {MethodType.MUTATION: writes, MethodType.READ: reads, MethodType.CALL: calls}
    return {
        f"skep.v1.Control/{name}": FeatureMethod(method_type, name, load)
        for method_type, names in names_by_type.items()
        for name in names.split()
    }


FEATURES: Mapping[str, FeatureMethod] = {
    **_declare(
        _load_operations,
        writes="StartOperation ScheduleOperation CancelOperation",
        reads="ListOperations GetOperation",
        calls="PlanOperation",
    ),
    **_declare(_load_moves, writes="MoveVolumes", reads="PlanDrain"),
    **_declare(_load_reboots, writes="RebootNodes", calls="PlanReboot"),
    **_declare(_load_upgrades, writes="UpgradeNodes"),
    **_declare(
        _load_backups,
        writes="RunBackup RemoveBackup RemoveBackupDestination",
        reads="ListBackups GetBackupPolicy GetRecoveryKey ListBackupDestinations",
        calls="SetBackupPolicy SetBackupDestination GetBackupUsage",
    ),
    **_declare(
        _load_restores,
        writes="RestoreBackup RecoverVolume RemoveRetainedCopy",
        reads="PlanRecovery",
    ),
    **_declare(_load_image_checks, calls="CheckImages"),
    **_declare(_load_git, writes="UnfollowStack", calls="FollowStack GetRecipient RequestPolls"),
    **_declare(_load_certificates, writes="RetryCertificates RemoveDomain", calls="AddDomain"),
    **_declare(_load_recovery, writes="ContinueRecovery ResumeCluster"),
    **_declare(
        _load_notifications,
        writes="RemoveChannel",
        reads="GetNotifications",
        calls="AddChannel TestChannel",
    ),
}
"""The methods of optional features, by full name."""
