"""Which roles may make each call that a manager serves. A method without a row is refused.

What a call may touch is checked where it is carried out.
"""

from __future__ import annotations

from collections.abc import Mapping

from skep.domain.identity import FORWARDED, Caller, Role
from skep.errors import CallError, Code

_Roles = frozenset[Role]

# Managers hold the whole database: nothing could be kept from them. People who are root on a
# manager's machine use its identity.
ADMINS: _Roles = frozenset((Role.ADMIN, Role.MANAGER))
DEPLOYERS: _Roles = ADMINS | {Role.DEPLOYER}
READERS: _Roles = DEPLOYERS | {Role.VIEWER}
PEOPLE: _Roles = frozenset(role for role in Role if role.is_person)
MANAGERS: _Roles = frozenset((Role.MANAGER,))
WORKERS: _Roles = frozenset((Role.WORKER,))
JOINERS: _Roles = frozenset((Role.JOIN_WORKER, Role.JOIN_MANAGER))
RENEWERS: _Roles = frozenset(Role) - JOINERS - PEOPLE

_BY_ROLES: Mapping[str, tuple[tuple[_Roles, str], ...]] = {
    "skep.v1.Control": (
        (
            READERS,
            "GetCluster ListNodes GetNode GetService ListServices ListRevisions GetTask ListTasks "
            "GetStack ListStacks ListStackRevisions GetNetwork ListNetworks DiagnoseNetwork "
            "GetConfig ListConfigs GetSecret ListSecrets ListRegistries GetVolume ListVolumes "
            "ListImages GetHistory "
            "GetStorage ListManagers "
            "Watch Logs Show "
            # Each call on such a stream is authorized separately.
            "Calls",
        ),
        (
            DEPLOYERS,
            "CreateService UpdateService RollbackService RemoveService RemoveTask RestartTask "
            "RunJob PauseJob PlanStack DeployStack RemoveStack "
            "CreateNetwork UpdateNetwork RemoveNetwork CreateConfig RemoveConfig "
            "CreateSecret RemoveSecret CreateVolume RemoveVolume "
            "RenewVolume SetRegistry RemoveRegistry RemoveImage",
        ),
        (
            ADMINS,
            "UpdateCluster UpdateNode RemoveNode AddManager RemoveManager "
            "AcceptDuplicate DismissDuplicate "
            "TransferLeadership Backup SetAutolock GetUnlockKey EnableStorage",
        ),
    ),
    "skep.v1.Identity": (
        (JOINERS, "Join"),
        (WORKERS, "BecomeManager GetOwnNode Leave CheckLeave"),
        (RENEWERS, "Renew"),
        (ADMINS, "GetJoinToken SetNodeRole GetAuthority RotateRoot"),
    ),
    "skep.v1.Execution": (
        (READERS, "Observe"),
        (DEPLOYERS, "Exec Copy Volume Push"),
        (ADMINS, "Upgrade"),
    ),
    "skep.v1.People": (
        (ADMINS, "CreateUser ListUsers SetQuota RotateUser RemoveUser ListAudit"),
        (PEOPLE, "RenewUser"),
        (READERS, "CreatePageLink GetRights"),
        (MANAGERS, "ReportAudit UsePageLink"),
    ),
    "skep.v1.Managers": ((MANAGERS, "Report Diagnose Figures FollowHistory"),),
    "skep.v1.Workers": ((WORKERS, "Session PublishLogs"),),
    "skep.v1.Images": ((WORKERS, "Locate LocatePulled CheckReader Report Needs"),),
    "skep.v1.History": ((WORKERS, "Report"),),
    "skep.v1.ExecutionWorkers": ((WORKERS, "RunExec"),),
    "skep.v1.Endpoints": ((WORKERS, "Follow"),),
    "grpc.health.v1.Health": ((READERS | WORKERS, "Check Watch List"),),
    "grpc.reflection.v1alpha.ServerReflection": ((READERS, "ServerReflectionInfo"),),
}

SERVICES = tuple(name for name in _BY_ROLES if name.startswith("skep."))
"""The gRPC services of a manager."""

PERMISSIONS: Mapping[str, _Roles] = {
    f"{service}/{name}": roles
    for service, rows in _BY_ROLES.items()
    for roles, names in rows
    for name in names.split()
}
"""The roles that may make each call, by its full name."""


def check(method: str, caller: Caller) -> None:
    """Refuse a call that the table doesn't allow. A forwarded call must be allowed to its caller,
    and only managers forward. Raises CallError."""
    if method.startswith(FORWARDED):
        forwarder = caller.forwarder
        if forwarder is None or forwarder.identity.role is not Role.MANAGER:
            raise _refused("only managers forward calls", caller)
        method = method.removeprefix(FORWARDED)
    roles = PERMISSIONS.get(method)
    if roles is None:
        raise _refused(f"{method} is no call of this cluster", caller)
    if caller.identity.role not in roles:
        # Users know no role "manager", which root has on such a machine.
        people = [role for role in roles if role.is_person]
        allowed = " and ".join(sorted(f"{role.value}s" for role in people or roles))
        raise _refused(f"{method.rpartition('/')[2]} is for {allowed}", caller)


def _refused(why: str, caller: Caller) -> CallError:
    who = f"{caller.identity.role.value} {caller.identity.name}"
    return CallError(Code.PERMISSION_DENIED, f"{why}, and not for {who}")
