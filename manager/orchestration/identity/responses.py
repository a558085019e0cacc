"""How the response of each manager method is bounded before it is built.

`RESPONSES` lists every method of `permissions`, and `bound_handler` applies a method's bound.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from typing import NamedTuple

from skep.domain.identity import FORWARDED
from skep.errors import CallError, Code
from skep.runtime.env import CONCURRENT_RESPONSES, CallHandler, Meter

# The transport's limit, minus room for the envelope of a pipelined call. A larger response would
# break the stream that it shares with the calls of other users.
RESPONSE_LIMIT_BYTES = 8 * 1024**2 - 4096


class Shape(enum.Enum):
    """What keeps a response small."""

    FIXED = "fixed"
    """It holds the rows of one transaction, or a few values for each node, user or manager."""
    PAGED = "paged"
    """It is a list, which `skep.manager.api.responses` encodes one page at a time."""
    COMPUTED = "computed"
    """Its handler limits the amount of data that it reads."""
    STREAMED = "streamed"
    """It is a sequence of frames. The next frame is built only once the client has read one."""


class ResponseBound(NamedTuple):
    """The bound on the responses of a method."""

    shape: Shape
    queue: str = ""
    """The queue in which a user's calls wait while `concurrency` responses are being built."""
    concurrency: int = CONCURRENT_RESPONSES


_FIXED, _STREAMED = ResponseBound(Shape.FIXED), ResponseBound(Shape.STREAMED)

_BY_BOUND: Mapping[str, tuple[tuple[ResponseBound, str], ...]] = {
    "skep.v1.Control": (
        (
            ResponseBound(Shape.PAGED, "lists"),
            "ListNodes ListServices ListRevisions ListTasks ListOneOffs ListStacks "
            "ListStackRevisions ListNetworks ListConfigs ListSecrets ListRegistries ListVolumes "
            "ListImages ListBackups ListOperations ListGitSources",
        ),
        # The database has a single thread, which users take in turns.
        (ResponseBound(Shape.COMPUTED, "history queries", 1), "GetHistory"),
        (ResponseBound(Shape.COMPUTED, "teardown plans"), "PlanTeardown"),
        (ResponseBound(Shape.COMPUTED, "tables"), "GetTable"),
        (ResponseBound(Shape.COMPUTED, "network diagnoses"), "DiagnoseNetwork"),
        (ResponseBound(Shape.FIXED, "image checks"), "CheckImages"),
        (ResponseBound(Shape.FIXED, "image pulls"), "PullImages"),
        # A plan is built in one step of limited time. Its calls mostly wait for registries.
        (ResponseBound(Shape.COMPUTED), "PlanStack"),
        # Each of these calls may run a child process.
        (ResponseBound(Shape.COMPUTED, "repository reads", 1), "FollowStack"),
        (ResponseBound(Shape.FIXED, "key requests", 1), "GetRecipient"),
        (_STREAMED, "StreamCalls Watch ReadLogs BackupCluster"),
        (
            _FIXED,
            "GetCluster UpdateCluster GetNode UpdateNode RemoveNode AcceptDuplicate "
            "DismissDuplicate CreateService GetService UpdateService RollbackService "
            "PromoteService AbortService RemoveService RunJob PauseJob StopStack StartStack "
            "TakeDownStack "
            "RestartStack GetTask RemoveTask RestartTask OverrideBudget StartOneOff GetOneOff "
            "DeployStack GetStack RemoveStack CreateNetwork GetNetwork UpdateNetwork RemoveNetwork "
            "CreateConfig GetConfig RemoveConfig CreateSecret GetSecret RemoveSecret SetRegistry "
            "RemoveRegistry SetBackupDestination ListBackupDestinations RemoveBackupDestination "
            "GetBackupUsage AddChannel TestChannel RemoveChannel GetNotifications RemoveImage "
            "RetryCertificates AddDomain RemoveDomain UnfollowStack RequestPolls "
            "GetVolume CreateVolume RemoveVolume RestoreBackup PlanRecovery "
            "RecoverVolume GetOperation PlanOperation StartOperation ScheduleOperation "
            "CancelOperation MoveVolumes RemoveRetainedCopy PlanDrain PlanReboot RebootNodes "
            "UpgradeNodes RunBackup RemoveBackup EnableStorage GetStorage SetBackupPolicy "
            "GetBackupPolicy GetRecoveryKey GetUnlockKey ContinueRecovery ResumeCluster "
            "SetAutolock ListManagers GetClusterStatus AddManager RemoveManager TransferLeadership",
        ),
    ),
    "skep.v1.Identity": (
        (
            _FIXED,
            "Join CheckJoin BecomeManager GetOwnNode Leave CheckLeave Renew GetJoinToken "
            "CheckPromotion SetNodeRole GetAuthority RotateRoot",
        ),
    ),
    "skep.v1.Execution": (
        (_STREAMED, "ObserveTask Exec Copy AccessVolume AttachRun Forward Push Upgrade"),
    ),
    "skep.v1.Users": (
        (ResponseBound(Shape.PAGED, "lists"), "ListAuditEntries"),
        (
            _FIXED,
            "CreateUser ListUsers SetQuota RotateUser RemoveUser RenewUser CreateLoginLink "
            "GetPermissions ReportAudit UseLoginLink",
        ),
    ),
    "skep.v1.Managers": (
        (_FIXED, "ReportStatus DiagnoseNetproxies ExchangeProbes GetManagerMetrics"),
        (ResponseBound(Shape.COMPUTED), "FollowHistory"),
    ),
    "skep.v1.Workers": ((_STREAMED, "Session PublishLogs"),),
    "skep.v1.Images": ((_FIXED, "LocateImage LocatePulled CheckReader ReportImage GetImageNeeds"),),
    "skep.v1.History": ((_FIXED, "ReportHistory"),),
    "skep.v1.ExecutionWorkers": ((_STREAMED, "RunExec"),),
    "skep.v1.Endpoints": ((_STREAMED, "Follow"),),
    "grpc.health.v1.Health": ((_FIXED, "Check List"), (_STREAMED, "Watch")),
    "grpc.reflection.v1alpha.ServerReflection": ((_STREAMED, "ServerReflectionInfo"),),
}

RESPONSES: Mapping[str, ResponseBound] = {
    f"{service}/{name}": bound
    for service, rows in _BY_BOUND.items()
    for bound, names in rows
    for name in names.split()
}
"""The response bound of each method, by full method name."""


def bound_handler(meter: Meter, method: str, handler: CallHandler) -> CallHandler:
    """Wrap the handler of a unary method to enforce its bound. Raise KeyError if it has none."""
    bound = RESPONSES[method.removeprefix(FORWARDED)]

    async def handle(request: bytes) -> bytes:
        if bound.queue:
            async with meter.build_response(bound.queue, bound.concurrency):
                response = await handler(request)
        else:
            response = await handler(request)
        if len(response) > RESPONSE_LIMIT_BYTES:
            raise too_large_error(f"the {method.rpartition('/')[2]} response", "")
        return response

    return handle


def too_large_error(subject: str, advice: str) -> CallError:
    """Return the error for a response that cannot be sent. Clients do not retry it."""
    problem = f"{subject} exceeds the limit of 8 MiB"
    return CallError(Code.FAILED_PRECONDITION, f"{problem}; {advice}" if advice else problem)
