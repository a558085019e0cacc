"""Everything that a worker can send is declared here, with the reason why it is safe.

A new call or field fails these tests until it is declared. Before you declare a field, find its
readers. If a manager, another node or a client puts it into a path, a command or a configuration,
validate it where the leader receives it, and add a case to `test_hostile_reports.py`.
"""

from __future__ import annotations

import enum
import typing
from typing import Any

import msgspec

from skep.domain.base import Struct
from skep.domain.identity import Role
from skep.domain.messages import endpoints, execution, history, images, joining, session
from skep.manager.identity.permissions import PERMISSIONS


class Rule(enum.Enum):
    """What the leader does with a field. Every message is also bounded by the transport's limit."""

    NESTED = "a message, whose own fields are declared"
    VALIDATED = "its form is checked before it is stored or passed on"
    DERIVED = "replaced with what the leader knows"
    MATCHED = "only compared with, or looked up in, the leader's own state"
    BOUNDED = "stored with a size limit; only displayed or compared"
    SCALAR = "a number, flag or enum about the sender or its own tasks"
    RELAYED = "not stored in the database; only displayed or given to the client that asked"


NESTED, VALIDATED, DERIVED, MATCHED, BOUNDED, SCALAR, RELAYED = Rule

CALLS: dict[str, type[Struct]] = {
    "Identity/BecomeManager": joining.BecomeManagerRequest,
    "Identity/CheckLeave": joining.LeaveRequest,
    "Identity/GetOwnNode": joining.GetOwnNodeRequest,
    "Identity/Join": joining.JoinRequest,
    "Identity/Leave": joining.LeaveRequest,
    "Identity/Renew": joining.RenewRequest,
    "Workers/Session": session.WorkerMessage,
    "Workers/PublishLogs": session.LogMessage,
    "Images/CheckReader": images.CheckReaderRequest,
    "Images/Locate": images.LocateImageRequest,
    "Images/LocatePulled": images.LocatePulledRequest,
    "Images/Needs": images.ImageNeedsRequest,
    "Images/Report": images.ImageReport,
    "History/Report": history.HistoryReport,
    "ExecutionWorkers/RunExec": execution.ExecAnswer,
    "Endpoints/Follow": endpoints.NetproxyMessage,
}
# What workers send to each other.
PEER_MESSAGES = (images.ReadBlobRequest, images.BlobData)

FIELDS: dict[str, dict[Rule, str]] = {
    "JoinRequest": {VALIDATED: "public_key name address", SCALAR: "availability"},
    "BecomeManagerRequest": {VALIDATED: "public_key control_address raft_address"},
    "RenewRequest": {VALIDATED: "public_key"},
    "LeaveRequest": {SCALAR: "is_forced", NESTED: "machine"},
    "GetOwnNodeRequest": {},
    "WorkerMessage": {NESTED: "register heartbeat statuses image volume"},
    "RegisterRequest": {
        MATCHED: "format cluster_id node_id highest_term managers",
        VALIDATED: "name",
        SCALAR: "role",
        BOUNDED: "instance_id",
        NESTED: "description machine",
    },
    "NodeDescription": {
        DERIVED: "hostname",
        VALIDATED: "address os arch cpu_nano memory_bytes engines plane",
        # Notes with a format, such as ports and keys, are validated by their one parser.
        BOUNDED: "notes disk_problem disk_warning",
        SCALAR: "is_engine_disk_full",
    },
    "MachineClaim": {BOUNDED: "fingerprint start_ids", MATCHED: "address boot_id"},
    "Heartbeat": {SCALAR: "number"},
    "StatusBatch": {SCALAR: "number", NESTED: "reports"},
    "TaskReport": {MATCHED: "task_id", NESTED: "status"},
    "TaskStatus": {
        VALIDATED: "state counter start_bound_ns volumes",
        DERIVED: "session_id",
        BOUNDED: "message error written_file container_id",
        SCALAR: "since_ns exit_code pid is_healthy has_image_check memory_kills memory_killed_ns",
        NESTED: "cause",
    },
    "Cause": {VALIDATED: "code facts"},
    "ImageResponse": {
        MATCHED: "request_id",
        VALIDATED: "digest",
        BOUNDED: "error",
        SCALAR: "is_local",
    },
    "VolumeDeleted": {MATCHED: "id engine", BOUNDED: "problem"},
    "LogMessage": {NESTED: "header page"},
    "LogsHeader": {MATCHED: "format cluster_id node_id stream_id"},
    "LogPage": {MATCHED: "task_id", RELAYED: "position problem is_last", NESTED: "lines"},
    "LogLine": {RELAYED: "time_ns stream text"},
    "CheckReaderRequest": {VALIDATED: "certificate", MATCHED: "digest repository login"},
    "LocateImageRequest": {MATCHED: "digest"},
    "LocatePulledRequest": {MATCHED: "digest"},
    "ImageNeedsRequest": {MATCHED: "references"},
    "ImageReport": {MATCHED: "digest", BOUNDED: "problem", SCALAR: "needs_room"},
    "HistoryReport": {SCALAR: "now_s", NESTED: "moments"},
    "Moment": {VALIDATED: "at_s", NESTED: "readings"},
    "Reading": {SCALAR: "subject values", BOUNDED: "service name"},
    "ExecAnswer": {NESTED: "header output"},
    "ExecHeader": {MATCHED: "format cluster_id node_id stream_id"},
    "ExecOutput": {RELAYED: "stream data exit_code problem is_partial", NESTED: "usage push"},
    "UsageReport": {RELAYED: "wall_ns time_ns processors", NESTED: "usage"},
    "TaskUsage": {
        RELAYED: "cpu_ns memory_bytes working_set_bytes memory_limit_bytes pids read_bytes "
        "written_bytes received_bytes sent_bytes throttled_ns"
    },
    "PushOutput": {
        MATCHED: "number",
        DERIVED: "image node",
        RELAYED: "problem is_full",
        NESTED: "blobs layers",
    },
    "Blob": {VALIDATED: "digest size_bytes"},
    "Layer": {RELAYED: "diff_id", NESTED: "blob"},
    "NetproxyMessage": {NESTED: "follow applied diagnosis"},
    "FollowRequest": {
        MATCHED: "format cluster_id node_id applied_version instance_id address",
        SCALAR: "has_labels",
    },
    "NetproxyApplied": {SCALAR: "version", RELAYED: "errors"},
    "Diagnosis": {
        MATCHED: "question_id",
        RELAYED: "node_id plane held_version applied_version problems differences facts",
        NESTED: "answer",
    },
    "NameAnswer": {RELAYED: "name kind network service addresses why sharing", NESTED: "probes"},
    "Probe": {RELAYED: "task_id node_id address latency_ns error"},
    "ReadBlobRequest": {
        VALIDATED: "image digest offset",
        MATCHED: "repository login",
        SCALAR: "is_complete",
    },
    "BlobData": {VALIDATED: "data"},
}


def collect_fields(annotation: Any, fields: dict[str, list[str]]) -> None:
    """Add the field names of every message that a type contains, by the message's name."""
    if not (isinstance(annotation, type) and issubclass(annotation, Struct)):
        for argument in typing.get_args(annotation):
            collect_fields(argument, fields)
    elif annotation.__name__ not in fields:
        fields[annotation.__name__] = sorted(annotation.__struct_fields__)
        for field in msgspec.structs.fields(annotation):
            collect_fields(field.type, fields)


def test_every_call_of_a_worker_is_declared() -> None:
    allowed = {
        method.removeprefix("skep.v1.")
        for method, roles in PERMISSIONS.items()
        if method.startswith("skep.") and roles & {Role.WORKER, Role.JOIN_WORKER}
    }
    assert allowed == CALLS.keys()


def test_every_field_that_a_worker_can_write_is_declared_once() -> None:
    fields: dict[str, list[str]] = {}
    for message in (*CALLS.values(), *PEER_MESSAGES):
        collect_fields(message, fields)
    declared = {name: sorted(" ".join(rules.values()).split()) for name, rules in FIELDS.items()}
    assert fields == declared
