"""All that an admin can do with a cluster, call by call, for clients in any language.

A scenario is a JSON file. Its `steps` are made one after the other, each again and again until it
has the expected outcome. Messages are in protobuf's JSON form. "$name" stands for a value that is
`known`, or that an earlier step has kept.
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
    """One step. `answers` are parts of what comes, in order; `keep` names values in them by their
    path; `fails` is the status code of a call that is refused; `user` is who calls."""
    service = "" if "/" in name else "Control/"
    return {
        "call": service + name,
        "requests": requests,
        "answers": answers,
        "keep": keep or {},
        "fails": fails,
        "user": user,
    }


def write(name: str, request: dict[str, Any], answer: Any = None, **more: Any) -> dict[str, Any]:
    """A change, which has an id."""
    request_id = f"foreign{next(_numbers):018}"
    return call(name, {"request_id": request_id, **request}, answers=[answer or {}], **more)


def read(name: str, request: Any, answer: Any, **more: Any) -> dict[str, Any]:
    """A question."""
    return call(name, request, answers=[answer], **more)


def text(of: str | bytes) -> str:
    """Bytes in protobuf's JSON form."""
    return base64.b64encode(of if isinstance(of, bytes) else of.encode()).decode()


def service(name: str, command: list[str], **more: Any) -> dict[str, Any]:
    """The spec of a service of processes."""
    return {"name": name, "task": {"run": {"command": command}}, **more}


def archive() -> str:
    """A tar archive with one file."""
    made = io.BytesIO()
    with tarfile.open(fileobj=made, mode="w") as tar:
        about = tarfile.TarInfo("greeting")
        about.size = 5
        tar.addfile(about, io.BytesIO(b"hello"))
    return text(made.getvalue())


def nodes_and_services() -> list[dict[str, Any]]:
    """A service, from its creation to a rollback."""
    running = {"running": "2", "is_converged": True}
    return [
        read("GetCluster", {}, {"cluster": {"id": "$cluster_id"}}),
        read("ListNodes", {}, {"nodes": [{"name": "w1", "state": "NODE_STATE_READY"}]}),
        read("GetNode", {"ref": "w1"}, {"role": "NODE_ROLE_WORKER"}),
        read("GetHistory", {"of": "HISTORY_OF_NODES", "step_s": "60"}, {"step_s": "60"}),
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
            {"ref": "web", "version": "$version", "spec": service("web", COMMAND, replicas=3)},
            {"revision": "2"},
        ),
        write(
            "UpdateService",
            {"ref": "web", "version": "$first", "spec": service("web", COMMAND)},
            fails="ABORTED",
        ),
        read("GetService", {"ref": "$web"}, {"running": "3"}),
        write("RollbackService", {"ref": "web"}, {"revision": "3"}),
        read("ListRevisions", {"service": "web"}, {"revisions": [{"number": "1"}]}),
        read("GetService", {"ref": "web"}, running),
        call(
            "Watch",
            {"from_version": "$version", "kinds": ["service"]},
            answers=[
                {"service": {"id": "$web", "spec": {"replicas": "3"}}},
                {"service": {"id": "$web", "spec": {"replicas": "2"}}},
            ],
        ),
        read("GetService", {"ref": "nothing"}, {}, fails="NOT_FOUND"),
    ]


def tasks() -> list[dict[str, Any]]:
    """The tasks of that service, and what one can do with them."""
    running = {"status": {"state": "TASK_STATE_RUNNING"}}
    page = {"service": "web", "page_size": 1}
    cat = {"task": "$task", "spec": {"argv": ["cat"], "has_input": True}}
    return [
        read("ListTasks", page, {}, keep={"task": "tasks.0.id", "token": "next_page_token"}),
        read("ListTasks", {**page, "page_token": "$token"}, {"tasks": [running]}),
        read("GetTask", {"ref": "$task"}, running),
        call("Logs", {"services": ["web"]}, answers=[{"lines": [{"text": text("hello")}]}]),
        call(
            "Execution/Exec",
            {"request": cat},
            {"input": {"data": text("meow")}},
            {"input": {"is_end": True}},
            answers=[{"data": text("meow")}, {"exit_code": "0"}],
        ),
        call(
            "Execution/Observe",
            {"job": {"task": "$task", "action": "TASK_ACTION_USAGE"}},
            answers=[{"usage": {"usage": {"pids": "1"}}}],
        ),
        call(
            "Execution/Copy",
            # These tasks have no containers with files.
            {"job": {"task": "$task", "action": "TASK_ACTION_READ"}},
            fails="INVALID_ARGUMENT",
        ),
        # No node here has an engine for images.
        call("Execution/Push", {"push": {"name": "shop/web"}}, fails="FAILED_PRECONDITION"),
        read("ListImages", {}, {}),
        write("RemoveImage", {"ref": "shop/web"}, fails="NOT_FOUND"),
        write("RestartTask", {"ref": "$task"}, {"service_id": "$web"}, keep={"next": "id"}),
        read("GetTask", {"ref": "$next"}, running),
        write("RemoveTask", {"ref": "$next"}, {"id": "$next"}),
        write("RemoveService", {"ref": "web"}, {"id": "$web"}),
    ]


def jobs_and_stacks() -> list[dict[str, Any]]:
    """A scheduled job, and a stack."""
    yearly = {"cron": "0 0 1 1 *"}
    job = service("job", ["true"], mode="SERVICE_MODE_REPLICATED_JOB", schedule=yearly)
    done = {"service": {"job": {"runs": [{"number": "$run", "state": "RUN_STATE_COMPLETE"}]}}}
    return [
        write("CreateService", {"spec": job}),
        write("RunJob", {"ref": "job"}, {"name": "job"}, keep={"run": "run"}),
        read("GetService", {"ref": "job"}, done),
        write("PauseJob", {"ref": "job", "is_paused": True}, {"name": "job"}),
        write("RemoveService", {"ref": "job"}),
        write(
            "DeployStack",
            {"spec": {"name": "shop", "services": [service("shop_api", COMMAND)]}},
            {"created": ["shop_api"]},
        ),
        read(
            "PlanStack",
            {"deploy": {"request_id": "p", "spec": {"name": "shop"}, "is_prune": True}},
            {"services": [{"name": "shop_api", "change": "PLANNED_CHANGE_REMOVE"}]},
        ),
        read("Show", {"command": "stack.services", "refs": ["shop"]}, {}),
        read("GetStack", {"ref": "shop"}, {"name": "shop"}),
        read("ListStacks", {}, {"stacks": [{"name": "shop"}]}),
        read("ListStackRevisions", {"stack": "shop"}, {"revisions": [{"number": "1"}]}),
        write("RemoveStack", {"ref": "shop"}, {"name": "shop"}),
    ]


def networks_and_files() -> list[dict[str, Any]]:
    """Networks, configs, secrets and logins."""
    found = []
    for kind, spec, in_list in (
        ("Network", {"name": "back"}, {"networks": [{"network": {"name": "back"}}]}),
        (
            "Config",
            {"name": "conf", "data": text("a")},
            {"configs": [{"config": {"name": "conf"}}]},
        ),
        ("Secret", {"name": "key", "data": text("b")}, {"secrets": [{"name": "key"}]}),
    ):
        found += [
            write(f"Create{kind}", {"spec": spec}),
            read(f"Get{kind}", {"ref": spec["name"]}, {}),
            read(f"List{kind}s", {}, in_list),
            write(f"Remove{kind}", {"ref": spec["name"]}, {"name": spec["name"]}),
        ]
        if kind == "Network":
            change = {"ref": "back", "subnets_added": ["10.99.0.0/24"]}
            found.insert(-1, write("UpdateNetwork", change, {"more_subnets": ["10.99.0.0/24"]}))
    registry = {"name": "registry.example.com", "username": "me"}
    return [
        *found,
        read("DiagnoseNetwork", {}, {"diagnoses": [{"plane": "relay"}]}),
        write("SetRegistry", {**registry, "password": "secret"}, registry),
        read("ListRegistries", {}, {"registries": [registry]}),
        write("RemoveRegistry", {"ref": registry["name"]}),
    ]


def volumes(folder: Path) -> list[dict[str, Any]]:
    """A volume whose files are in a folder of the nodes, and shared storage."""

    def work(action: str, *data: dict[str, Any], answers: Any) -> dict[str, Any]:
        request = {"volume": {"volume": "files", "action": f"VOLUME_ACTION_{action}"}}
        return call("Execution/Volume", request, *data, answers=answers)

    options = {"type": "none", "o": "bind", "device": str(folder)}
    files = {"name": "files", "driver_options": options}
    content = ({"input": {"data": archive()}}, {"input": {"is_end": True}})
    return [
        write("CreateVolume", files, {"volume": files}),
        read("GetVolume", {"ref": "files"}, {"volume": files}),
        read("ListVolumes", {}, {"volumes": [{"volume": files}]}),
        work("RESTORE", *content, answers=[{"exit_code": "0"}]),
        work("MEASURE", answers=[{"exit_code": "0"}]),
        work("BACKUP", answers=[{"exit_code": "0"}]),
        write("RenewVolume", {"ref": "files"}, fails="FAILED_PRECONDITION"),
        write("RemoveVolume", {"ref": "files"}, {"name": "files"}),
        write("EnableStorage", {"nodes": ["nothing"]}, fails="NOT_FOUND"),
        read("GetStorage", {}, {}, fails="NOT_FOUND"),
    ]


def people() -> list[dict[str, Any]]:
    """A user, and what this user may do."""
    eve = {"name": "eve", "role": "USER_ROLE_VIEWER"}
    kept = {"eve_cert": "certificate"}
    return [
        write("People/CreateUser", {**eve, "public_key": "$eve_public"}, keep=kept),
        read("People/ListUsers", {}, {"users": [{"id": "eve"}]}),
        read("People/GetRights", {"stack": "shop"}, {"can_read_output": True}, user="eve"),
        write("RemoveNode", {"ref": "w1"}, fails="PERMISSION_DENIED", user="eve"),
        write("People/RenewUser", {"public_key": "$eve_public"}, user="eve", keep=kept),
        write("People/RotateUser", {"ref": "eve", "public_key": "$next_public"}),
        write("People/SetQuota", {"ref": "eve", "quota": {"streams": 5}}, {"id": "eve"}),
        read("People/ListAudit", {}, {"entries": [{"call": "skep.v1.People/CreateUser"}]}),
        read("People/CreatePageLink", {}, {}, keep={"link": "token"}),
        write("People/RemoveUser", {"ref": "eve"}, {"id": "eve"}),
    ]


def managers() -> list[dict[str, Any]]:
    """What concerns the cluster itself. The last steps take it apart."""
    second = {name: f"${name}" for name in ("node_id", "raft_id", *ADDRESSES)} | {"name": "m2"}
    package = {"release": "9", "size_bytes": 1, "sha256": "0" * 64}
    return [
        call("Backup", {}, answers=[{"head": {"cluster_id": "$cluster_id"}}, {"is_last": True}]),
        write("SetAutolock", {"is_on": True}),
        read("GetUnlockKey", {}, {}, keep={"key": "unlock_key"}),
        write("SetAutolock", {}),
        write("UpdateCluster", {"processes": "PROCESS_USE_DEPLOYERS"}),
        read("Identity/GetJoinToken", {"role": "NODE_ROLE_WORKER"}, {}, keep={"join": "token"}),
        read("Identity/GetAuthority", {}, {"serial": "1"}),
        call("Identity/SetNodeRole", {"ref": "w1", "role": "NODE_ROLE_WORKER"}),
        call(
            "Execution/Upgrade",
            {"upgrade": {"node": "w1", "package": package}},
            {"input": {"data": text("?")}},
            {"input": {"is_end": True}},
            answers=[{"exit_code": "0"}],
            fails="FAILED_PRECONDITION",
        ),
        read("ListManagers", {}, {"managers": [{"name": "m2"}]}),
        call("AddManager", second),
        call("TransferLeadership", {"raft_id": "$raft_id"}),
        call("RemoveManager", {"raft_id": "$raft_id"}),
        write("RemoveNode", {"ref": "w1", "is_forced": True}, {"name": "w1"}),
        # The last, since it ends with the certificate of the caller.
        call("Identity/RotateRoot", {}),
    ]


def example(first_line: str, cluster: LocalCluster) -> str:
    """The program in docs/client.md that begins with this line, for a cluster with its service."""
    run = RunSpec(command=tuple(COMMAND))
    cluster.sdk.services.create(ServiceSpec(name="guide", task=TaskSpec(run=run)))
    page = (ROOT / "docs" / "client.md").read_text().splitlines()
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


def write_scenario(to: Path, cluster: LocalCluster, folder: Path) -> list[str]:
    """Write the scenario for a local cluster into a file. Returns the methods that it calls.
    `folder` is for the files of a volume."""
    info = cluster.sdk.info()
    second = cluster.sdk.managers.get("m2")
    keys = {name: certificates.new_key() for name in ("eve", "next")}
    steps = [
        *nodes_and_services(),
        *tasks(),
        *jobs_and_stacks(),
        *networks_and_files(),
        *volumes(folder),
        *people(),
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
            "eve_key": text(keys["eve"]),
            **{f"{name}_public": text(certificates.public_key(keys[name])) for name in keys},
        },
        "steps": steps,
    }
    to.write_text(json.dumps(content))
    return [f"skep.v1.{step['call']}" for step in steps]
