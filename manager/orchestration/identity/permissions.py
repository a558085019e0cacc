"""The roles allowed to call each manager method, and each method's request budget.

Methods that are not listed are denied. Access to individual objects is checked by the handlers.
"""

from __future__ import annotations

from collections.abc import Mapping

from skep.domain.identity import FORWARDED, Caller, Role
from skep.errors import CallError, Code
from skep.manager.orchestration.identity.budgets import (
    BATCH,
    LARGE,
    REPORT,
    SMALL,
    Budget,
    check_msgpack,
)

_Roles = frozenset[Role]

# Managers hold the whole database, so nothing can be hidden from them. The root user on a manager's
# machine uses the manager's identity.
ADMINS: _Roles = frozenset((Role.ADMIN, Role.MANAGER))
DEPLOYERS: _Roles = ADMINS | {Role.DEPLOYER}
READERS: _Roles = DEPLOYERS | {Role.VIEWER}
USERS: _Roles = frozenset(role for role in Role if role.is_user)
MANAGERS: _Roles = frozenset((Role.MANAGER,))
WORKERS: _Roles = frozenset((Role.WORKER,))
JOINERS: _Roles = frozenset((Role.JOIN_WORKER, Role.JOIN_MANAGER))
RENEWERS: _Roles = frozenset(Role) - JOINERS - USERS

_BY_ROLES: Mapping[str, tuple[tuple[_Roles, Budget, str], ...]] = {
    "skep.v1.Control": (
        (
            READERS,
            SMALL,
            "GetCluster ListNodes GetNode GetService ListServices ListRevisions GetTask ListTasks "
            "GetStack ListStacks ListStackRevisions GetNetwork ListNetworks DiagnoseNetwork "
            "GetConfig ListConfigs GetSecret ListSecrets ListRegistries GetVolume ListVolumes "
            "ListImages GetHistory GetOneOff ListOneOffs ListBackups "
            "GetStorage ListManagers GetClusterStatus CheckImages "
            "Watch GetTable",
        ),
        # A reconnecting client sends its position in each task's logs.
        (READERS, LARGE, "ReadLogs"),
        # The request lists the volumes in the stack files.
        (READERS, LARGE, "PlanTeardown"),
        # Each call on this stream is authorized separately.
        (READERS, BATCH, "StreamCalls"),
        (
            DEPLOYERS,
            SMALL,
            "PromoteService AbortService "
            "RollbackService RemoveService RemoveTask RestartTask RunJob PauseJob RemoveStack "
            "StopStack StartStack RestartStack TakeDownStack OverrideBudget RunBackup RemoveBackup "
            "RemoveNetwork RemoveConfig RemoveSecret RemoveVolume "
            "SetRegistry RemoveRegistry RemoveImage",
        ),
        (
            DEPLOYERS,
            LARGE,
            "CreateService UpdateService DeployStack CreateNetwork UpdateNetwork "
            "CreateConfig CreateSecret CreateVolume StartOneOff PullImages",
        ),
        (DEPLOYERS, SMALL, "FollowStack UnfollowStack"),
        (READERS, SMALL, "GetRecipient ListGitSources"),
        (MANAGERS, REPORT, "RequestPolls"),
        (READERS, SMALL, "ListBackupDestinations"),
        (ADMINS, BATCH, "SetBackupDestination RemoveBackupDestination GetBackupUsage"),
        (READERS, SMALL, "ListOperations GetOperation"),
        (DEPLOYERS, SMALL, "CancelOperation"),
        (DEPLOYERS, SMALL, "RestoreBackup RemoveRetainedCopy PlanRecovery RecoverVolume"),
        # A plan includes the stack's configs and secrets.
        (DEPLOYERS, BATCH, "PlanStack"),
        (
            ADMINS,
            BATCH,
            "SetBackupPolicy GetBackupPolicy GetRecoveryKey "
            "ContinueRecovery ResumeCluster "
            "UpdateCluster UpdateNode RemoveNode AddManager RemoveManager "
            "MoveVolumes PlanDrain "
            "PlanReboot RebootNodes UpgradeNodes "
            "PlanOperation StartOperation ScheduleOperation "
            "AcceptDuplicate DismissDuplicate "
            "AddChannel TestChannel RemoveChannel GetNotifications RetryCertificates "
            "AddDomain RemoveDomain "
            "TransferLeadership BackupCluster SetAutolock GetUnlockKey EnableStorage",
        ),
    ),
    "skep.v1.Identity": (
        (JOINERS, SMALL, "Join CheckJoin"),
        (WORKERS, SMALL, "BecomeManager GetOwnNode Leave CheckLeave"),
        (RENEWERS, SMALL, "Renew"),
        (ADMINS, BATCH, "GetJoinToken CheckPromotion SetNodeRole GetAuthority RotateRoot"),
    ),
    "skep.v1.Execution": (
        (READERS, SMALL, "ObserveTask"),
        (DEPLOYERS, LARGE, "Exec Copy AccessVolume AttachRun Forward"),
        # A single message contains all manifests of an image.
        (DEPLOYERS, BATCH, "Push"),
        (ADMINS, BATCH, "Upgrade"),
    ),
    "skep.v1.Users": (
        (ADMINS, BATCH, "CreateUser ListUsers SetQuota RotateUser RemoveUser ListAuditEntries"),
        (USERS, SMALL, "RenewUser"),
        (READERS, SMALL, "CreateLoginLink GetPermissions"),
        (MANAGERS, REPORT, "ReportAudit UseLoginLink"),
    ),
    "skep.v1.Managers": (
        (MANAGERS, REPORT, "ReportStatus DiagnoseNetproxies ExchangeProbes GetManagerMetrics"),
        (MANAGERS, REPORT, "FollowHistory"),
    ),
    "skep.v1.Workers": ((WORKERS, REPORT, "Session PublishLogs"),),
    "skep.v1.Images": (
        (WORKERS, REPORT, "LocateImage LocatePulled CheckReader ReportImage GetImageNeeds"),
    ),
    "skep.v1.History": ((WORKERS, REPORT, "ReportHistory"),),
    "skep.v1.ExecutionWorkers": ((WORKERS, REPORT, "RunExec"),),
    "skep.v1.Endpoints": ((WORKERS, REPORT, "Follow"),),
    "grpc.health.v1.Health": ((READERS | WORKERS, SMALL, "Check Watch List"),),
    "grpc.reflection.v1alpha.ServerReflection": ((READERS, SMALL, "ServerReflectionInfo"),),
}

SERVICES = tuple(name for name in _BY_ROLES if name.startswith("skep."))
"""The gRPC services of a manager."""

PERMISSIONS: Mapping[str, _Roles] = {
    f"{service}/{name}": roles
    for service, rows in _BY_ROLES.items()
    for roles, _, names in rows
    for name in names.split()
}
"""The roles allowed to call each method, by full method name."""


BUDGETS: Mapping[str, Budget] = {
    f"{service}/{name}": budget
    for service, rows in _BY_ROLES.items()
    for _, budget, names in rows
    for name in names.split()
}
"""The request budget of each method, by full method name. Budgets do not apply to `ADMINS`."""


def check_request(method: str, request: bytes) -> None:
    """Raise CallError if a request exceeds the size budget of its method."""
    method = method.removeprefix(FORWARDED)
    check_msgpack(f"the {method.rpartition('/')[2]} request", BUDGETS[method], request)


def check(method: str, caller: Caller) -> None:
    """Raise CallError if the caller's role may not call `method`.

    Only managers may forward calls, and a forwarded call is checked against the original caller's
    role.
    """
    if method.startswith(FORWARDED):
        forwarder = caller.forwarder
        if forwarder is None or forwarder.identity.role is not Role.MANAGER:
            raise _permission_denied("only managers can forward calls", caller)
        method = method.removeprefix(FORWARDED)
    roles = PERMISSIONS.get(method)
    if roles is None:
        raise _permission_denied(f"unknown method {method}", caller)
    if caller.identity.role not in roles:
        # Omit the "manager" role, which root has on a manager's machine: it means nothing to users.
        user_roles = [role for role in roles if role.is_user]
        *leading, last = sorted(f"{role.value}s" for role in user_roles or roles)
        allowed = f"{', '.join(leading)} and {last}" if leading else last
        raise _permission_denied(f"{method.rpartition('/')[2]} is restricted to {allowed}", caller)


def _permission_denied(reason: str, caller: Caller) -> CallError:
    subject = f"{caller.identity.role.value} {caller.identity.name}"
    return CallError(Code.PERMISSION_DENIED, f"permission denied for {subject}: {reason}")
