"""The gRPC methods that Skep serves, with their request and response types.

To add a user-facing method such as RestartTask:

1. Add a row here. Define the messages as structs in `skep.domain`, and run `make api` to
   regenerate proto/skep/v1 for clients in other languages. (A method that only daemons call is
   also listed in `skep.api.internal`.)
2. Declare who can call it in `skep.manager.orchestration.identity.permissions`, and what bounds its
   response in `skep.manager.orchestration.identity.responses`. A write that deployers can call must
   also declare its target in `skep.manager.workloads.authorization.core.targets`.
3. Implement it. A write is a function such as `restart_task` in skep/manager/api/control/core/,
   registered in `skep.manager.api.control.service`. A read is a method in
   `skep.manager.api.control.reads`.
4. Expose it in the clients (`skep.client.objects` and `skep.client.sync`) and in the CLI
   (skep/cli/parser/ and skep/cli/commands/).

A test fails if any of the first three steps, or the synchronous client, is missed.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from typing import NamedTuple

from skep.domain import identity
from skep.domain.base import Struct
from skep.domain.messages import (
    attach,
    autolock,
    backup_policy,
    calls,
    catalog,
    checklist,
    control,
    destinations,
    endpoints,
    execution,
    files,
    git,
    history,
    images,
    joining,
    livemetrics,
    logs,
    managers,
    oneoffs,
    planning,
    preflight,
    restores,
    session,
    tables,
)
from skep.domain.rows import (
    datapaths,
    domains,
    image_checks,
    moves,
    nodes,
    notifications,
    objects,
    operations,
    pool,
    reboots,
    recovery,
    stacks,
    upgrades,
    users,
)


class Streamed(enum.Flag):
    """The directions in which a method streams messages."""

    NONE = 0
    RESPONSES = enum.auto()
    REQUESTS = enum.auto()
    BOTH = RESPONSES | REQUESTS


class Method(NamedTuple):
    """The request and response types of a method."""

    request: type[Struct]
    response: type[Struct]
    streamed: Streamed = Streamed.NONE


SERVICES: Mapping[str, Mapping[str, Method]] = {
    "Control": {
        "GetCluster": Method(control.GetClusterRequest, control.GetClusterResponse),
        "GetTable": Method(tables.GetTableRequest, tables.GetTableResponse),
        "ListNodes": Method(control.ListNodesRequest, control.ListNodesResponse),
        "GetNode": Method(control.GetRequest, nodes.Node),
        "UpdateNode": Method(control.UpdateNodeRequest, nodes.Node),
        "RemoveNode": Method(control.RemoveNodeRequest, control.RemoveResponse),
        "AcceptDuplicate": Method(control.AcceptDuplicateRequest, nodes.Node),
        "DismissDuplicate": Method(control.DismissDuplicateRequest, nodes.Node),
        "CreateService": Method(control.CreateServiceRequest, objects.Service),
        "GetService": Method(control.GetRequest, control.ServiceView),
        "ListServices": Method(control.ListServicesRequest, control.ListServicesResponse),
        "UpdateService": Method(control.UpdateServiceRequest, objects.Service),
        "RollbackService": Method(control.RollbackServiceRequest, objects.Service),
        "PromoteService": Method(control.PromoteServiceRequest, objects.Service),
        "AbortService": Method(control.AbortServiceRequest, objects.Service),
        "RunJob": Method(control.RunJobRequest, control.RunJobResponse),
        "PauseJob": Method(control.PauseJobRequest, objects.Service),
        "StopStack": Method(control.StackServicesRequest, control.StackServicesResponse),
        "StartStack": Method(control.StackServicesRequest, control.StackServicesResponse),
        "RestartStack": Method(control.StackServicesRequest, control.StackServicesResponse),
        "TakeDownStack": Method(control.StackServicesRequest, control.StackServicesResponse),
        "ListRevisions": Method(control.ListRevisionsRequest, control.ListRevisionsResponse),
        "RemoveService": Method(control.RemoveRequest, control.RemoveResponse),
        "GetTask": Method(control.GetRequest, objects.Task),
        "ListTasks": Method(control.ListTasksRequest, control.ListTasksResponse),
        "RemoveTask": Method(control.RemoveRequest, control.RemoveResponse),
        "OverrideBudget": Method(control.OverrideBudgetRequest, control.OverrideBudgetResponse),
        "RestartTask": Method(control.RestartTaskRequest, objects.Task),
        "StartOneOff": Method(oneoffs.StartOneOffRequest, oneoffs.OneOffView),
        "GetOneOff": Method(control.GetRequest, oneoffs.OneOffView),
        "ListOneOffs": Method(oneoffs.ListOneOffsRequest, oneoffs.ListOneOffsResponse),
        "DeployStack": Method(control.DeployStackRequest, control.DeployStackResponse),
        "PlanStack": Method(planning.PlanStackRequest, planning.PlanStackResponse),
        "GetStack": Method(control.GetRequest, stacks.Stack),
        "ListStacks": Method(control.ListStacksRequest, control.ListStacksResponse),
        "ListStackRevisions": Method(
            control.ListStackRevisionsRequest, control.ListStackRevisionsResponse
        ),
        "RemoveStack": Method(control.RemoveRequest, control.RemoveResponse),
        "FollowStack": Method(git.FollowStackRequest, git.FollowStackResponse),
        "UnfollowStack": Method(control.RemoveRequest, git.UnfollowStackResponse),
        "GetRecipient": Method(git.GetRecipientRequest, git.GetRecipientResponse),
        "ListGitSources": Method(git.ListGitSourcesRequest, git.ListGitSourcesResponse),
        "RequestPolls": Method(git.RequestPollsRequest, git.RequestPollsResponse),
        "CreateNetwork": Method(control.CreateNetworkRequest, objects.Network),
        "GetNetwork": Method(control.GetRequest, control.NetworkView),
        "ListNetworks": Method(control.ListNetworksRequest, control.ListNetworksResponse),
        "UpdateNetwork": Method(control.UpdateNetworkRequest, objects.Network),
        "RemoveNetwork": Method(control.RemoveRequest, control.RemoveResponse),
        "DiagnoseNetwork": Method(control.DiagnoseNetworkRequest, control.DiagnoseNetworkResponse),
        "CreateConfig": Method(files.CreateConfigRequest, files.ConfigView),
        "GetConfig": Method(control.GetRequest, files.ConfigView),
        "ListConfigs": Method(files.ListConfigsRequest, files.ListConfigsResponse),
        "RemoveConfig": Method(control.RemoveRequest, control.RemoveResponse),
        "CreateSecret": Method(files.CreateSecretRequest, files.SecretView),
        "GetSecret": Method(control.GetRequest, files.SecretView),
        "ListSecrets": Method(files.ListSecretsRequest, files.ListSecretsResponse),
        "RemoveSecret": Method(control.RemoveRequest, control.RemoveResponse),
        "RetryCertificates": Method(
            files.RetryCertificatesRequest, files.RetryCertificatesResponse
        ),
        "AddDomain": Method(domains.AddDomainRequest, domains.AddDomainResponse),
        "RemoveDomain": Method(control.RemoveRequest, control.RemoveResponse),
        "SetRegistry": Method(files.SetRegistryRequest, files.RegistryView),
        "ListRegistries": Method(files.ListRegistriesRequest, files.ListRegistriesResponse),
        "RemoveRegistry": Method(control.RemoveRequest, control.RemoveResponse),
        "SetBackupDestination": Method(
            destinations.SetBackupDestinationRequest, destinations.BackupDestinationView
        ),
        "ListBackupDestinations": Method(
            destinations.ListBackupDestinationsRequest, destinations.ListBackupDestinationsResponse
        ),
        "RemoveBackupDestination": Method(control.RemoveRequest, control.RemoveResponse),
        "GetBackupUsage": Method(
            destinations.ListBackupDestinationsRequest, destinations.GetBackupUsageResponse
        ),
        "AddChannel": Method(notifications.AddChannelRequest, notifications.NotificationChannel),
        "TestChannel": Method(control.GetRequest, notifications.NotificationChannel),
        "RemoveChannel": Method(control.RemoveRequest, control.RemoveResponse),
        "GetNotifications": Method(
            notifications.GetNotificationsRequest, notifications.NotificationStatus
        ),
        "RemoveImage": Method(control.RemoveRequest, control.RemoveResponse),
        "CheckImages": Method(image_checks.CheckImagesRequest, image_checks.CheckImagesResponse),
        "PullImages": Method(images.PullImagesRequest, images.PullImagesResponse),
        "ListImages": Method(images.ListImagesRequest, images.ListImagesResponse),
        "GetVolume": Method(control.GetRequest, files.VolumeView),
        "ListVolumes": Method(files.ListVolumesRequest, files.ListVolumesResponse),
        "PlanTeardown": Method(planning.PlanTeardownRequest, planning.PlanTeardownResponse),
        "RestoreBackup": Method(restores.RestoreBackupRequest, operations.Operation),
        "PlanRecovery": Method(restores.PlanRecoveryRequest, restores.RecoveryPlan),
        "RecoverVolume": Method(restores.RecoverVolumeRequest, restores.RecoveryResult),
        "CreateVolume": Method(files.CreateVolumeRequest, files.VolumeView),
        "RemoveVolume": Method(control.RemoveRequest, control.RemoveResponse),
        "ListOperations": Method(
            operations.ListOperationsRequest, operations.ListOperationsResponse
        ),
        "GetOperation": Method(control.GetRequest, operations.Operation),
        "PlanOperation": Method(operations.PlanOperationRequest, operations.OperationPlan),
        "StartOperation": Method(operations.StartOperationRequest, operations.Operation),
        "ScheduleOperation": Method(operations.ScheduleOperationRequest, objects.Cluster),
        "CancelOperation": Method(operations.CancelOperationRequest, operations.Operation),
        "MoveVolumes": Method(moves.MoveVolumesRequest, operations.ListOperationsResponse),
        "RemoveRetainedCopy": Method(files.RemoveRetainedCopyRequest, control.RemoveResponse),
        "PlanDrain": Method(moves.PlanDrainRequest, moves.PlanDrainResponse),
        "PlanReboot": Method(reboots.PlanRebootRequest, reboots.PlanRebootResponse),
        "RebootNodes": Method(reboots.RebootNodesRequest, operations.Operation),
        "UpgradeNodes": Method(upgrades.UpgradeNodesRequest, operations.Operation),
        "ListBackups": Method(catalog.ListBackupsRequest, catalog.ListBackupsResponse),
        "RunBackup": Method(catalog.RunBackupRequest, operations.ListOperationsResponse),
        "RemoveBackup": Method(control.RemoveRequest, control.RemoveResponse),
        "EnableStorage": Method(pool.EnableStorageRequest, pool.StorageView),
        "GetStorage": Method(pool.GetStorageRequest, pool.StorageView),
        "SetBackupPolicy": Method(
            backup_policy.SetBackupPolicyRequest, backup_policy.BackupPolicyView
        ),
        "GetBackupPolicy": Method(
            backup_policy.GetBackupSettingsRequest, backup_policy.BackupPolicyView
        ),
        "GetRecoveryKey": Method(
            backup_policy.GetBackupSettingsRequest, backup_policy.RecoveryKeyView
        ),
        "GetUnlockKey": Method(autolock.GetUnlockKeyRequest, autolock.UnlockKeyView),
        "ContinueRecovery": Method(recovery.ContinueRecoveryRequest, operations.Operation),
        "ResumeCluster": Method(recovery.ResumeClusterRequest, recovery.ResumeClusterResponse),
        "UpdateCluster": Method(control.UpdateClusterRequest, objects.Cluster),
        "SetAutolock": Method(autolock.SetAutolockRequest, autolock.SetAutolockResponse),
        "GetHistory": Method(history.GetHistoryRequest, history.GetHistoryResponse),
        "GetClusterStatus": Method(checklist.GetClusterStatusRequest, checklist.ClusterStatus),
        "ListManagers": Method(managers.ListManagersRequest, managers.ListManagersResponse),
        "AddManager": Method(managers.AddManagerRequest, managers.ChangeManagersResponse),
        "RemoveManager": Method(managers.RemoveManagerRequest, managers.ChangeManagersResponse),
        "TransferLeadership": Method(
            managers.TransferLeadershipRequest, managers.ChangeManagersResponse
        ),
        "StreamCalls": Method(calls.CallBatch, calls.ResponseBatch, Streamed.BOTH),
        "Watch": Method(control.WatchRequest, control.WatchEvent, Streamed.RESPONSES),
        "ReadLogs": Method(logs.ReadLogsRequest, logs.LogEvent, Streamed.RESPONSES),
        "BackupCluster": Method(
            managers.BackupClusterRequest, managers.BackupChunk, Streamed.RESPONSES
        ),
    },
    "Managers": {
        "ReportStatus": Method(managers.ManagerReport, managers.ManagerReportResponse),
        "DiagnoseNetproxies": Method(
            control.DiagnoseNetworkRequest, control.DiagnoseNetworkResponse
        ),
        "FollowHistory": Method(history.FollowHistoryRequest, history.FollowHistoryResponse),
        "GetManagerMetrics": Method(managers.GetManagerMetricsRequest, managers.ManagerMetrics),
        "ExchangeProbes": Method(preflight.NodeExchanges, preflight.NodeExchanges),
    },
    "Users": {
        "CreateUser": Method(users.CreateUserRequest, users.UserCertificate),
        "ListUsers": Method(users.ListUsersRequest, users.ListUsersResponse),
        "GetPermissions": Method(users.GetPermissionsRequest, users.Permissions),
        "SetQuota": Method(users.SetQuotaRequest, users.User),
        "RotateUser": Method(users.RotateUserRequest, users.UserCertificate),
        "RenewUser": Method(users.RenewUserRequest, users.UserCertificate),
        "RemoveUser": Method(control.RemoveRequest, control.RemoveResponse),
        "ListAuditEntries": Method(users.ListAuditEntriesRequest, users.ListAuditEntriesResponse),
        "CreateLoginLink": Method(users.CreateLoginLinkRequest, users.LoginLink),
        "ReportAudit": Method(users.AuditReport, users.AuditReportResponse),
        "UseLoginLink": Method(users.UseLoginLinkRequest, users.WebLogin),
    },
    "Identity": {
        "Join": Method(joining.JoinRequest, joining.JoinResponse),
        "CheckJoin": Method(preflight.CheckJoinRequest, preflight.CheckJoinResponse),
        "BecomeManager": Method(joining.BecomeManagerRequest, joining.BecomeManagerResponse),
        "Renew": Method(joining.RenewRequest, identity.IssuedIdentity),
        "GetOwnNode": Method(joining.GetOwnNodeRequest, nodes.Node),
        "Leave": Method(joining.LeaveRequest, joining.LeaveResponse),
        "CheckLeave": Method(joining.LeaveRequest, joining.LeaveResponse),
        "GetJoinToken": Method(joining.GetJoinTokenRequest, joining.GetJoinTokenResponse),
        "SetNodeRole": Method(joining.SetNodeRoleRequest, nodes.Node),
        "CheckPromotion": Method(preflight.CheckPromotionRequest, preflight.CheckPromotionResponse),
        "GetAuthority": Method(joining.GetAuthorityRequest, joining.AuthorityView),
        "RotateRoot": Method(joining.RotateRootRequest, joining.AuthorityView),
    },
    "Execution": {
        "Exec": Method(execution.ExecMessage, execution.ExecOutput, Streamed.BOTH),
        "Upgrade": Method(execution.ExecMessage, execution.ExecOutput, Streamed.BOTH),
        "AccessVolume": Method(execution.ExecMessage, execution.ExecOutput, Streamed.BOTH),
        "ObserveTask": Method(execution.ExecMessage, execution.ExecOutput, Streamed.BOTH),
        "Copy": Method(execution.ExecMessage, execution.ExecOutput, Streamed.BOTH),
        "AttachRun": Method(execution.ExecMessage, execution.ExecOutput, Streamed.BOTH),
        "Forward": Method(execution.ExecMessage, execution.ExecOutput, Streamed.BOTH),
        "Push": Method(execution.ExecMessage, execution.ExecOutput, Streamed.BOTH),
    },
    "Images": {
        "LocateImage": Method(images.LocateImageRequest, images.ImageSources),
        "LocatePulled": Method(images.LocatePulledRequest, images.PulledSources),
        "CheckReader": Method(images.CheckReaderRequest, images.CheckReaderResponse),
        "ReportImage": Method(images.ImageReport, images.ImageReportResponse),
        "GetImageNeeds": Method(images.GetImageNeedsRequest, images.ImageNeeds),
    },
    "History": {
        "ReportHistory": Method(history.HistoryReport, history.HistoryReportResponse),
    },
    "ImageNodes": {
        "ReadBlob": Method(images.ReadBlobRequest, images.BlobData, Streamed.RESPONSES),
    },
    "ExecutionWorkers": {
        "RunExec": Method(execution.ExecWorkerMessage, execution.ExecMessage, Streamed.BOTH),
    },
    "Workers": {
        "Session": Method(session.WorkerMessage, session.LeaderMessage, Streamed.BOTH),
        "PublishLogs": Method(session.LogMessage, session.PublishLogsResponse, Streamed.BOTH),
    },
    "Endpoints": {
        "Follow": Method(endpoints.NetproxyMessage, endpoints.EndpointUpdate, Streamed.BOTH),
    },
    "Netproxy": {
        "Attach": Method(attach.AttachRequest, attach.AttachResponse),
        "Detach": Method(attach.DetachRequest, attach.AttachmentResult),
        "CheckBusy": Method(attach.CheckBusyRequest, attach.CheckBusyResponse),
        "HoldTasks": Method(attach.HoldTasksRequest, attach.AttachmentResult),
        "SetRouterPorts": Method(attach.SetRouterPortsRequest, attach.SetRouterPortsResponse),
        "GetTraffic": Method(attach.GetTrafficRequest, attach.GetTrafficResponse),
        "CountRequests": Method(livemetrics.MetricsRequest, livemetrics.RouterCounters),
        "GetStatus": Method(attach.GetStatusRequest, attach.GetStatusResponse),
        "GetAttributes": Method(attach.GetAttributesRequest, attach.GetAttributesResponse),
        "CheckPaths": Method(datapaths.CheckPathsRequest, datapaths.PathCheck),
    },
}
"""The methods of each service, by name."""

METHODS: Mapping[str, Method] = {
    f"skep.v1.{service}/{name}": method
    for service, methods in SERVICES.items()
    for name, method in methods.items()
}
"""All methods by full name, such as "skep.v1.Control/GetNode"."""
