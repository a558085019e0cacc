"""A language-independent scenario that covers every admin operation on a cluster.

A scenario is a JSON file. Its `steps` run in order, and each is retried until it has the expected
result. Messages use protobuf's JSON format. "$name" refers to a value in `known`, or to one that an
earlier step saved.
"""

from __future__ import annotations

import base64
import io
import itertools
import json
import tarfile
import textwrap
from pathlib import Path
from typing import Any

from skep.api.methods import SERVICES
from skep.api.protofiles import file_of_service
from skep.domain.spec.service import RunSpec, ServiceSpec, TaskSpec
from skep.identity import certificates
from tests.support.local_cluster import ROOT, LocalCluster

COMMAND = ["sh", "-c", "echo hello; exec sleep 3600"]
ADDRESSES = ("control_address", "raft_address")
_numbers = itertools.count(1)


def call(
    name: str,
    *requests: Any,
    answers: Any = ({},),
    keep: dict[str, str] | None = None,
    fails: str = "",
    user: str = "",
) -> dict[str, Any]:
    """Build a step.

    Args:
        answers: Expected subsets of the responses, in order.
        keep: Paths of response values to save, by variable name.
        fails: Expected status code, if the call must be rejected.
        user: The caller. Defaults to the admin.
    """
    service = "" if "/" in name else "Control/"
    return {
        "call": service + name,
        "requests": requests,
        "answers": answers,
        "keep": keep or {},
        "fails": fails,
        "user": user,
    }


def write(
    name: str, request: dict[str, Any], response: Any = None, **options: Any
) -> dict[str, Any]:
    """Build a step for a write, which carries a request ID."""
    request_id = f"foreign{next(_numbers):018}"
    return call(name, {"request_id": request_id, **request}, answers=[response or {}], **options)


def read(name: str, request: Any, response: Any, **options: Any) -> dict[str, Any]:
    """Build a step for a read."""
    return call(name, request, answers=[response], **options)


def to_base64(data: str | bytes) -> str:
    """Encode bytes as protobuf's JSON format does."""
    return base64.b64encode(data if isinstance(data, bytes) else data.encode()).decode()


def service(name: str, command: list[str], **more: Any) -> dict[str, Any]:
    """Return the spec of a service that runs a process."""
    return {"name": name, "task": {"run": {"command": command}}, **more}


def archive() -> str:
    """Return a base64-encoded tar archive with one file."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as tar:
        member = tarfile.TarInfo("greeting")
        member.size = 5
        tar.addfile(member, io.BytesIO(b"hello"))
    return to_base64(buffer.getvalue())


def nodes_and_services() -> list[dict[str, Any]]:
    """Return steps that update a node, and create, update and roll back a service."""
    running = {"running": "2", "is_converged": True}
    return [
        read("GetCluster", {}, {"cluster": {"id": "$cluster_id"}}),
        read("ListNodes", {}, {"nodes": [{"name": "w1", "state": "NODE_STATE_READY"}]}),
        read("GetNode", {"ref": "w1"}, {"role": "NODE_ROLE_WORKER"}),
        read("GetHistory", {"scope": "HISTORY_SCOPE_NODES", "step_s": "60"}, {"step_s": "60"}),
        write("UpdateNode", {"ref": "w1", "labels_set": {"a": "b"}}, {"labels": {"a": "b"}}),
        write("AcceptDuplicate", {"ref": "w1"}, fails="NOT_FOUND"),
        write("DismissDuplicate", {"ref": "w1"}, fails="NOT_FOUND"),
        write(
            "CreateService",
            {"spec": service("web", COMMAND, replicas=2)},
            {"name": "web"},
            keep={"web": "id", "first": "version"},
        ),
        read("GetService", {"ref": "web"}, running, keep={"version": "service.version"}),
        read("ListServices", {}, {"services": [{"service": {"id": "$web"}}]}),
        write(
            "UpdateService",
            {
                "ref": "web",
                "version": "$version",
                "spec": service("web", COMMAND, replicas=3, labels={"tier": "front"}),
            },
            {"revision": "2"},
        ),
        write(
            "UpdateService",
            {"ref": "web", "version": "$first", "spec": service("web", COMMAND)},
            fails="ABORTED",
        ),
        read("GetService", {"ref": "$web"}, {"running": "3"}),
        write("RollbackService", {"ref": "web"}, {"revision": "3"}),
        write("PromoteService", {"ref": "web"}, fails="FAILED_PRECONDITION"),
        write("AbortService", {"ref": "web"}, fails="FAILED_PRECONDITION"),
        read("ListRevisions", {"service": "web"}, {"revisions": [{"number": "1"}]}),
        read("GetService", {"ref": "web"}, {**running, "running": "3"}),
        call(
            "Watch",
            {"from_version": "$version", "kinds": ["service"]},
            answers=[
                {"service": {"id": "$web", "spec": {"replicas": "3"}}},
                {"service": {"id": "$web", "revision": "3", "spec": {"replicas": "3"}}},
            ],
        ),
        read("GetService", {"ref": "nothing"}, {}, fails="NOT_FOUND"),
    ]


def tasks() -> list[dict[str, Any]]:
    """Return steps that operate on the tasks of the `web` service."""
    running = {"status": {"state": "TASK_STATE_RUNNING"}}
    page = {"service": "web", "page_size": 1}
    cat = {"task": "$task", "spec": {"argv": ["cat"], "has_input": True}}
    return [
        read("ListTasks", page, {}, keep={"task": "tasks.0.id", "token": "next_page_token"}),
        read("ListTasks", {**page, "page_token": "$token"}, {"tasks": [running]}),
        read("GetTask", {"ref": "$task"}, running),
        call(
            "ReadLogs", {"services": ["web"]}, answers=[{"lines": [{"text": to_base64("hello")}]}]
        ),
        call(
            "Execution/Exec",
            {"request": cat},
            {"input": {"data": to_base64("meow")}},
            {"input": {"is_end": True}},
            answers=[{"data": to_base64("meow")}, {"exit_code": "0"}],
        ),
        call(
            "Execution/ObserveTask",
            {"job": {"task": "$task", "action": "TASK_ACTION_USAGE"}},
            answers=[{"usage": {"usage": {"pids": "1"}}}],
        ),
        call(
            "Execution/Copy",
            # Process tasks have no container file system.
            {"job": {"task": "$task", "action": "TASK_ACTION_READ"}},
            fails="INVALID_ARGUMENT",
        ),
        call(
            "Execution/Forward",
            {"job": {"task": "$task", "action": "TASK_ACTION_CONNECT", "port": 65536}},
            fails="INVALID_ARGUMENT",
        ),
        write(
            "StartOneOff",
            {"ref": "web", "spec": {"entrypoint": ["sh", "-c", "exit 3"]}},
            keep={"one_off": "service.name", "one_off_task": "task.id"},
        ),
        read("GetOneOff", {"ref": "$one_off"}, {"task": {"status": {"exit_code": "3"}}}),
        read("ListOneOffs", {"service": "web"}, {"runs": [{"service": {"name": "$one_off"}}]}),
        call(
            "Execution/AttachRun",
            # The run is detached.
            {"job": {"task": "$one_off_task", "action": "TASK_ACTION_ATTACH"}},
            fails="FAILED_PRECONDITION",
        ),
        # No node in this cluster has a container engine.
        call("Execution/Push", {"push": {"name": "shop/web"}}, fails="FAILED_PRECONDITION"),
        read("ListImages", {}, {}),
        read("CheckImages", {}, {}),
        write("PullImages", {"name": "shop"}, {"is_done": True}),
        write("RemoveImage", {"ref": "shop/web"}, fails="NOT_FOUND"),
        write("RestartTask", {"ref": "$task"}, {"service_id": "$web"}, keep={"next": "id"}),
        read("GetTask", {"ref": "$next"}, running),
        write("RemoveTask", {"ref": "$next"}, {"id": "$next"}),
        write("RemoveService", {"ref": "web"}, {"id": "$web"}),
    ]


def jobs_and_stacks() -> list[dict[str, Any]]:
    """Return steps for a scheduled job and a stack."""
    yearly = {"cron": "0 0 1 1 *"}
    job = service("job", ["true"], mode="SERVICE_MODE_REPLICATED_JOB", schedule=yearly)
    done = {"service": {"job": {"runs": [{"number": "$run", "state": "RUN_STATE_COMPLETE"}]}}}
    return [
        write("CreateService", {"spec": job}),
        write("RunJob", {"ref": "job"}, {"name": "job"}, keep={"run": "run"}),
        read("GetService", {"ref": "job"}, done),
        write("PauseJob", {"ref": "job", "pause": True}, {"name": "job"}),
        write("RemoveService", {"ref": "job"}),
        write(
            "DeployStack",
            {"spec": {"name": "shop", "services": [service("shop_api", COMMAND)]}},
            {"created": ["shop_api"]},
        ),
        read(
            "PlanStack",
            {"deploy": {"request_id": "p", "spec": {"name": "shop"}, "prune": True}},
            {"services": [{"name": "shop_api", "change": "PLANNED_CHANGE_REMOVE"}]},
        ),
        read("GetTable", {"command": "stack.services", "refs": ["shop"]}, {}),
        read("GetStack", {"ref": "shop"}, {"name": "shop"}),
        read("ListStacks", {}, {"stacks": [{"name": "shop"}]}),
        read("ListStackRevisions", {"stack": "shop"}, {"revisions": [{"number": "1"}]}),
        read("GetStack", {"ref": "shop"}, {"update": {"state": "UPDATE_STATE_COMPLETED"}}),
        write("StopStack", {"ref": "shop"}, {"changed": ["shop_api"]}),
        write("StartStack", {"ref": "shop"}, {"changed": ["shop_api"]}),
        write("OverrideBudget", {"ref": "shop_api"}, {}),
        write("RestartStack", {"ref": "shop"}, {"changed": ["shop_api"]}),
        read("PlanTeardown", {"stacks": ["shop"]}, {}),
        write("TakeDownStack", {"ref": "shop"}, {"changed": ["shop_api"]}),
        write("RemoveStack", {"ref": "shop"}, {"name": "shop"}),
    ]


def networks_and_files() -> list[dict[str, Any]]:
    """Return steps for networks, configs, secrets and registry credentials."""
    steps = []
    for kind, spec, in_list in (
        ("Network", {"name": "back"}, {"networks": [{"network": {"name": "back"}}]}),
        (
            "Config",
            {"name": "conf", "data": to_base64("a")},
            {"configs": [{"config": {"name": "conf"}}]},
        ),
        ("Secret", {"name": "key", "data": to_base64("b")}, {"secrets": [{"name": "key"}]}),
    ):
        steps += [
            write(f"Create{kind}", {"spec": spec}),
            read(f"Get{kind}", {"ref": spec["name"]}, {}),
            read(f"List{kind}s", {}, in_list),
            write(f"Remove{kind}", {"ref": spec["name"]}, {"name": spec["name"]}),
        ]
        if kind == "Network":
            change = {"ref": "back", "subnets_added": ["10.99.0.0/24"]}
            steps.insert(-1, write("UpdateNetwork", change, {"extra_subnets": ["10.99.0.0/24"]}))
    registry = {"name": "registry.example.com", "username": "me"}
    return [
        *steps,
        read("DiagnoseNetwork", {}, {"diagnoses": [{"plane": "relay"}]}),
        write("SetRegistry", {**registry, "password": "secret"}, registry),
        read("ListRegistries", {}, {"registries": [registry]}),
        write("RemoveRegistry", {"ref": registry["name"]}),
    ]


def volumes(directory: Path) -> list[dict[str, Any]]:
    """Return steps for shared storage, and for a volume backed by a host directory."""

    def operation(action: str, *data: dict[str, Any], answers: Any) -> dict[str, Any]:
        request = {"volume": {"volume": "files", "action": f"VOLUME_ACTION_{action}"}}
        return call("Execution/AccessVolume", request, *data, answers=answers)

    options = {"type": "none", "o": "bind", "device": str(directory)}
    files = {"name": "files", "driver_options": options}
    content = ({"input": {"data": archive()}}, {"input": {"is_end": True}})
    return [
        write("CreateVolume", files, {"volume": files}),
        read("GetVolume", {"ref": "files"}, {"volume": files}),
        read("ListVolumes", {}, {"volumes": [{"volume": files}]}),
        operation("IMPORT", *content, answers=[{"exit_code": "0"}]),
        operation("MEASURE", answers=[{"exit_code": "0"}]),
        operation("EXPORT", answers=[{"exit_code": "0"}]),
        write("MoveVolumes", {"ref": "files", "target": "nothing"}, fails="NOT_FOUND"),
        read("ListOperations", {}, {}),
        read("GetOperation", {"ref": "nothing"}, {}, fails="NOT_FOUND"),
        write("CancelOperation", {"ref": "nothing"}, fails="NOT_FOUND"),
        write("RemoveRetainedCopy", {"ref": "files", "copy": "nothing"}, fails="NOT_FOUND"),
        read("PlanDrain", {"nodes": ["nothing"]}, {}, fails="NOT_FOUND"),
        read("PlanReboot", {"nodes": ["nothing"]}, {}, fails="NOT_FOUND"),
        write("RebootNodes", {"nodes": ["nothing"]}, fails="NOT_FOUND"),
        write("UpgradeNodes", {"release": "9.0.0", "nodes": ["nothing"]}, fails="NOT_FOUND"),
        write("ScheduleOperation", {"kind": "OPERATION_KIND_REBALANCE"}),
        read("PlanOperation", {"kind": "OPERATION_KIND_REBALANCE"}, {}),
        write("StartOperation", {"kind": "OPERATION_KIND_REBALANCE"}),
        write(
            "RecoverVolume",
            {"ref": "files", "action": "RECOVERY_ACTION_EMPTY"},
            fails="FAILED_PRECONDITION",
        ),
        write("RemoveVolume", {"ref": "files"}, {"name": "files"}),
        write("EnableStorage", {"nodes": ["nothing"]}, fails="NOT_FOUND"),
        read("GetStorage", {}, {}, fails="NOT_FOUND"),
    ]


def git_sources() -> list[dict[str, Any]]:
    """Return steps for a stack that has a key, and a repository that cannot be followed."""
    spec = {"url": "file:///srv/shop.git"}
    return [
        write("GetRecipient", {"name": "planned"}),
        write("FollowStack", {"name": "planned", "spec": spec}, fails="INVALID_ARGUMENT"),
        read("ListGitSources", {}, {}),
        write("UnfollowStack", {"ref": "planned"}, {"is_key_removed": True}),
    ]


def backups_and_notifications() -> list[dict[str, Any]]:
    """Return steps for a cluster without backups, and for an unreachable notification channel."""
    nodes, nothing = {"name": "nodes", "limit_bytes": str(2**30)}, {"ref": "nothing"}
    return [
        write("SetBackupDestination", {**nodes, "update": True}, nodes),
        read("ListBackupDestinations", {}, {"destinations": [nodes]}),
        read("GetBackupUsage", {}, {}),
        write("RemoveBackupDestination", nothing, fails="NOT_FOUND"),
        write("RunBackup", nothing, fails="NOT_FOUND"),
        read("ListBackups", {}, {}),
        write("RemoveBackup", nothing, fails="NOT_FOUND"),
        write("RestoreBackup", {"volume": "nothing"}, fails="NOT_FOUND"),
        call("PlanRecovery", nothing, fails="NOT_FOUND"),
        write("AddChannel", {"url": "http://127.0.0.1:1/"}, {"id": "webhook"}),
        read("GetNotifications", {}, {"channels": [{"id": "webhook"}]}),
        call("TestChannel", nothing, fails="NOT_FOUND"),
        write("RemoveChannel", {"ref": "webhook"}),
        write("AddDomain", {"name": "example.org", "provider": "exec"}, fails="INVALID_ARGUMENT"),
        write("RemoveDomain", nothing, fails="NOT_FOUND"),
        write("RetryCertificates", {}, fails="FAILED_PRECONDITION"),
    ]


def users() -> list[dict[str, Any]]:
    """Return steps that manage a user and check the user's permissions."""
    eve = {"name": "eve", "role": "USER_ROLE_VIEWER"}
    saved = {"eve_cert": "certificate"}
    return [
        write("Users/CreateUser", {**eve, "public_key": "$eve_public"}, keep=saved),
        read("Users/ListUsers", {}, {"users": [{"id": "eve"}]}),
        read("Users/GetPermissions", {"stack": "shop"}, {"can_read_logs": True}, user="eve"),
        write("RemoveNode", {"ref": "w1"}, fails="PERMISSION_DENIED", user="eve"),
        write("Users/RenewUser", {"public_key": "$eve_public"}, user="eve", keep=saved),
        write("Users/RotateUser", {"ref": "eve", "public_key": "$next_public"}),
        write("Users/SetQuota", {"ref": "eve", "quota": {"streams": 5}}, {"id": "eve"}),
        read("Users/ListAuditEntries", {}, {"entries": [{"call": "skep.v1.Users/CreateUser"}]}),
        read("Users/CreateLoginLink", {}, {}, keep={"link": "token"}),
        write("Users/RemoveUser", {"ref": "eve"}, {"id": "eve"}),
    ]


def managers() -> list[dict[str, Any]]:
    """Return steps that administer the cluster. The last steps dismantle it."""
    second = {name: f"${name}" for name in ("node_id", "raft_id", *ADDRESSES)} | {"name": "m2"}
    package = {"release": "9", "size_bytes": 1, "sha256": "0" * 64}
    return [
        call(
            "BackupCluster",
            {},
            answers=[{"head": {"cluster_id": "$cluster_id"}}, {"is_last": True}],
        ),
        write("SetBackupPolicy", {"policy": {"destination": "none"}}, fails="FAILED_PRECONDITION"),
        read("GetBackupPolicy", {}, {}),
        call("GetRecoveryKey", {}, fails="FAILED_PRECONDITION"),
        write("SetAutolock", {"enabled": True}),
        read("GetUnlockKey", {}, {}, keep={"key": "unlock_key"}),
        write("SetAutolock", {}),
        write("ResumeCluster", {}),
        write("ContinueRecovery", {}, fails="FAILED_PRECONDITION"),
        write("UpdateCluster", {"processes": "PROCESS_POLICY_DEPLOYERS"}),
        read("Identity/GetJoinToken", {"role": "NODE_ROLE_WORKER"}, {}, keep={"join": "token"}),
        read("Identity/GetAuthority", {}, {"serial": "1"}),
        read("Identity/CheckPromotion", {"ref": "w1"}, {}),
        call("Identity/SetNodeRole", {"ref": "w1", "role": "NODE_ROLE_WORKER"}),
        call(
            "Execution/Upgrade",
            {"upgrade": {"node": "w1", "package": package}},
            {"input": {"data": to_base64("?")}},
            {"input": {"is_end": True}},
            answers=[{"exit_code": "0"}],
            fails="FAILED_PRECONDITION",
        ),
        read("GetClusterStatus", {}, {"raft": {"managers": [{"name": "m2"}]}}),
        read("ListManagers", {}, {"managers": [{"name": "m2"}]}),
        call("AddManager", second),
        call("TransferLeadership", {"raft_id": "$raft_id"}),
        call("RemoveManager", {"raft_id": "$raft_id"}),
        write("RemoveNode", {"ref": "w1", "force": True}, {"name": "w1"}),
        # This must be last because it invalidates the caller's certificate.
        call("Identity/RotateRoot", {}),
    ]


def example(first_line: str, cluster: LocalCluster) -> str:
    """Return the client guide's example that starts with this line, adapted to a cluster.

    Also creates the service that the example reads.
    """
    run = RunSpec(command=tuple(COMMAND))
    cluster.sdk.services.create(ServiceSpec(name="guide", task=TaskSpec(run=run)))
    page = (ROOT / "docs/guides/python-client.md").read_text().splitlines()
    lines = itertools.takewhile(
        lambda line: not line or line.startswith("    "), page[page.index(f"    {first_line}") :]
    )
    return (
        textwrap.dedent("\n".join(lines))
        .replace("127.32.0.1:7410", _address(cluster))
        .replace("CLUSTER_ID", cluster.sdk.info().cluster.id)
        .replace("identity/", f"{cluster.identity}/")
        .replace('"proto"', f'"{ROOT / "proto"}"')
    )


def _address(cluster: LocalCluster) -> str:
    return next(str(row["address"]) for row in cluster.processes() if row["name"] == "m1")


def write_scenario(path: Path, cluster: LocalCluster, directory: Path) -> list[str]:
    """Write the scenario for a local cluster to a file, and return the methods that it calls.

    `directory` holds the files of a volume.
    """
    info = cluster.sdk.info()
    second = cluster.sdk.managers.get("m2")
    keys = {name: certificates.new_key() for name in ("eve", "next")}
    steps = [
        *nodes_and_services(),
        *tasks(),
        *jobs_and_stacks(),
        *networks_and_files(),
        *volumes(directory),
        *git_sources(),
        *backups_and_notifications(),
        *users(),
        *managers(),
    ]
    content = {
        "address": _address(cluster),
        "identity": cluster.identity,
        "cluster_id": info.cluster.id,
        "files": {service: file_of_service(service) for service in SERVICES},
        "known": {
            "cluster_id": info.cluster.id,
            "node_id": second.node_id,
            "raft_id": str(second.raft_id),
            **{name: getattr(second, name) for name in ADDRESSES},
            "eve_key": to_base64(keys["eve"]),
            **{f"{name}_public": to_base64(certificates.public_key(keys[name])) for name in keys},
        },
        "steps": steps,
    }
    path.write_text(json.dumps(content))
    return [f"skep.v1.{step['call']}" for step in steps]
