"""Declares every call and field that a worker can send, and why it is safe.

A new call or field fails these tests until it is declared here and has a budget in
`skep.api.budgets`. Before you declare a field, find the code that reads it. If a manager, another
node or a client uses it in a path, a command or a configuration, validate it where the leader
receives it, and add a case to `test_hostile_reports.py`.
"""

from __future__ import annotations

import enum
import logging
import typing
from collections.abc import Iterator
from typing import Any

import msgspec
import pytest

from skep.api import budgets, codec, message_sizes
from skep.domain.base import Struct, replace, unwrap_type
from skep.domain.filesystems import ATTRIBUTE_LIMIT_BYTES
from skep.domain.identity import Role
from skep.domain.messages import endpoints, execution, history, images, joining, preflight, session
from skep.domain.storage import ANONYMOUS_VOLUMES_LIMIT
from skep.errors import Rejected
from skep.manager.orchestration.identity.permissions import PERMISSIONS
from skep.worker.adapters.recorder import MAX_BATCHES_PER_REPORT
from skep.worker.core.final_status import ERROR_LIMIT
from skep.worker.core.reports import BATCH_LIMIT
from skep.worker.engine.process.adapters.logread import LINE_BYTES
from skep.worker.images.adapters.store import PIECE_BYTES


class Rule(enum.Enum):
    """How the leader handles a field. Every field is first truncated to its budget."""

    NESTED = "a message with separately declared fields"
    VALIDATED = "validated before it is stored or forwarded"
    DERIVED = "replaced with a value from the leader's state"
    MATCHED = "only compared with or looked up in the leader's state"
    BOUNDED = "stored with a size limit; only displayed or compared"
    SCALAR = "a number, flag or enum about the sender or its own tasks"
    RELAYED = "not stored in the database; only displayed or returned to the requesting client"


NESTED, VALIDATED, DERIVED, MATCHED, BOUNDED, SCALAR, RELAYED = Rule

CALLS: dict[str, type[Struct]] = {
    "Identity/BecomeManager": joining.BecomeManagerRequest,
    "Identity/CheckJoin": preflight.CheckJoinRequest,
    "Identity/CheckLeave": joining.LeaveRequest,
    "Identity/GetOwnNode": joining.GetOwnNodeRequest,
    "Identity/Join": joining.JoinRequest,
    "Identity/Leave": joining.LeaveRequest,
    "Identity/Renew": joining.RenewRequest,
    "Workers/Session": session.WorkerMessage,
    "Workers/PublishLogs": session.LogMessage,
    "Images/CheckReader": images.CheckReaderRequest,
    "Images/LocateImage": images.LocateImageRequest,
    "Images/LocatePulled": images.LocatePulledRequest,
    "Images/GetImageNeeds": images.GetImageNeedsRequest,
    "Images/ReportImage": images.ImageReport,
    "History/ReportHistory": history.HistoryReport,
    "ExecutionWorkers/RunExec": execution.ExecWorkerMessage,
    "Endpoints/Follow": endpoints.NetproxyMessage,
}
# Messages that workers send to each other.
PEER_MESSAGES: tuple[type[Struct], ...] = (images.ReadBlobRequest, images.BlobData)

FIELDS: dict[str, dict[Rule, str]] = {
    "JoinRequest": {VALIDATED: "public_key name address", SCALAR: "availability", NESTED: "mesh"},
    "MeshLocation": {VALIDATED: "public_addresses site listen_address"},
    "CheckJoinRequest": {
        VALIDATED: "public_key name address advertised_address routes",
        RELAYED: "token",
        NESTED: "mesh",
    },
    "ExchangeResult": {RELAYED: "taken_ports", NESTED: "arrivals"},
    "ProbeArrival": {MATCHED: "number", VALIDATED: "source", SCALAR: "is_full_size"},
    "BecomeManagerRequest": {VALIDATED: "public_key control_address raft_address feature_level"},
    "RenewRequest": {VALIDATED: "public_key storage_key"},
    "LeaveRequest": {SCALAR: "force", NESTED: "machine"},
    "GetOwnNodeRequest": {},
    "WorkerMessage": {
        NESTED: "register heartbeat statuses image volume paths metrics copies outages log_owners"
    },
    "LogOwnerQuery": {MATCHED: "owner_ids"},
    "OutageReport": {NESTED: "outages"},
    "NodeOutage": {MATCHED: "component stale_task_ids", SCALAR: "stage", BOUNDED: "reason"},
    "CopyReport": {MATCHED: "engine", NESTED: "copies"},
    "LocalCopy": {
        MATCHED: "name engine backup_ids",
        BOUNDED: "id foreign_user directory live_directory",
        SCALAR: "is_empty is_live_empty is_remote is_admin_only is_adopted starts",
        NESTED: "last_writer handover",
    },
    "Handover": {SCALAR: "at_ns", BOUNDED: "node_name"},
    "CopyWriter": {MATCHED: "service_id revision", BOUNDED: "service_name image"},
    "RegisterRequest": {
        MATCHED: "format cluster_id node_id highest_term managers",
        VALIDATED: "name",
        SCALAR: "role",
        BOUNDED: "instance_id",
        NESTED: "description machine position tasks outages",
    },
    "StatePosition": {BOUNDED: "epoch_id", SCALAR: "version wall_ns"},
    "HeldTask": {
        VALIDATED: "id slot volumes",
        BOUNDED: "service_name image release",
        SCALAR: "created_at_ns is_live",
    },
    "NodeDescription": {
        DERIVED: "hostname",
        VALIDATED: "address os arch cpu_nano memory_bytes disk_bytes engines plane",
        # Structured attributes, such as ports and keys, are validated by their parser.
        BOUNDED: "attributes disk_problem disk_warning",
        SCALAR: "is_engine_disk_full",
        NESTED: "mesh inventory",
    },
    "DeviceInventory": {
        VALIDATED: "paths",
        BOUNDED: "warnings",
        SCALAR: "has_gpu_hook lists_paths",
        NESTED: "devices",
    },
    "NodeDevice": {VALIDATED: "kind id aliases paths", BOUNDED: "problem", SCALAR: "is_admin_only"},
    "MachineClaim": {BOUNDED: "fingerprint start_ids", MATCHED: "address boot_id"},
    "Heartbeat": {SCALAR: "number"},
    "StatusBatch": {SCALAR: "number", NESTED: "reports"},
    "TaskReport": {MATCHED: "task_id", NESTED: "status"},
    "TaskStatus": {
        VALIDATED: "state counter start_bound_ns volumes is_health_unknown busy_connections "
        "open_ports",
        DERIVED: "session_id",
        BOUNDED: "message error written_file container_id check_error",
        SCALAR: "since_ns reason exit_code pid is_healthy has_image_check memory_kills "
        "memory_killed_at_ns is_exit_unobserved is_ready is_leader awaits_readiness listening "
        "is_unlisted",
        NESTED: "cause stop_check",
    },
    "StopCheckResult": {MATCHED: "number", SCALAR: "is_safe elapsed_ns", BOUNDED: "message"},
    "Cause": {VALIDATED: "code details", DERIVED: "data_node_ids is_data_lost"},
    "ImageResponse": {
        MATCHED: "request_id deleted_digests",
        VALIDATED: "digest platforms",
        BOUNDED: "error progress",
        SCALAR: "is_local retry_after_s is_present is_absent",
        NESTED: "tags",
    },
    "TagList": {VALIDATED: "newer_tag newer_major_tag", BOUNDED: "problem", SCALAR: "pages"},
    "PathResponse": {
        MATCHED: "request_id unavailable_engines",
        NESTED: "statuses volumes comparisons",
    },
    "FileComparison": {
        SCALAR: "state is_pristine written_at_ns writes_untracked can_copy is_wal_database",
        NESTED: "groups restored",
    },
    "FileGroup": {SCALAR: "verdict count", RELAYED: "names"},
    "MetricsResponse": {MATCHED: "request_id", VALIDATED: "at_ns", NESTED: "tasks router"},
    "TaskCpu": {MATCHED: "task_id", SCALAR: "cpu_ns received_bytes"},
    "RouterCounters": {MATCHED: "epoch", NESTED: "services"},
    "ServiceCounters": {
        MATCHED: "service_id",
        VALIDATED: "requests",
        NESTED: "buckets total recent",
    },
    "RouteCounts": {VALIDATED: "successes errors others"},
    "BucketCounts": {
        MATCHED: "revision bucket",
        VALIDATED: "requests errors latencies chosen_errors rejected redirects unknown "
        "slow_failures",
    },
    "PathStatus": {SCALAR: "state", MATCHED: "identity", NESTED: "problem"},
    "PathProblem": {BOUNDED: "id reason"},
    "VolumeDeleted": {MATCHED: "id engine requested_at_ns", BOUNDED: "problem"},
    "LogMessage": {NESTED: "header page report", SCALAR: "is_searching"},
    "LogsHeader": {MATCHED: "format cluster_id node_id stream_id"},
    "LogPage": {
        MATCHED: "task_id",
        RELAYED: "position problem problem_kind is_last",
        NESTED: "lines origin",
    },
    "LogOrigin": {
        MATCHED: "service_id stack_id user",
        VALIDATED: "task_id task_name service_name revision",
        SCALAR: "has_failed finished_at_ns",
    },
    "LogReport": {
        MATCHED: "found_scopes",
        VALIDATED: "cut_short_at_ns",
        SCALAR: "is_unreadable",
        NESTED: "losses",
    },
    "MissingLogs": {
        MATCHED: "owner_id kind",
        VALIDATED: "service_name task_count since_ns until_ns",
    },
    "LogLine": {RELAYED: "time_ns stream text"},
    "CheckReaderRequest": {VALIDATED: "certificate", MATCHED: "digest repository credentials_name"},
    "LocateImageRequest": {MATCHED: "digest"},
    "LocatePulledRequest": {MATCHED: "digest"},
    "GetImageNeedsRequest": {MATCHED: "references"},
    "ImageReport": {MATCHED: "digest cached_id", BOUNDED: "problem", SCALAR: "needs_space"},
    "HistoryReport": {SCALAR: "now_s", NESTED: "batches packed_batches"},
    "PackedBatch": {VALIDATED: "at_s series values"},
    "SampleBatch": {VALIDATED: "at_s", NESTED: "samples"},
    "Sample": {SCALAR: "subject values", BOUNDED: "service name"},
    "ExecWorkerMessage": {NESTED: "header output"},
    "ExecHeader": {MATCHED: "format cluster_id node_id stream_id"},
    "ExecOutput": {
        RELAYED: "stream data exit_code problem is_partial is_end acknowledged is_port_closed "
        "operation_id",
        NESTED: "usage push",
    },
    "UsageReport": {RELAYED: "wall_ns time_ns cpus", NESTED: "usage"},
    "TaskUsage": {
        RELAYED: "cpu_ns memory_bytes working_set_bytes memory_limit_bytes pids read_bytes "
        "written_bytes received_bytes sent_bytes throttled_ns"
    },
    "PushOutput": {
        VALIDATED: "data architectures",
        MATCHED: "number",
        DERIVED: "image node",
        RELAYED: "problem is_full",
        NESTED: "blobs layers",
    },
    "Blob": {VALIDATED: "digest size_bytes"},
    "Layer": {RELAYED: "diff_id", NESTED: "blob"},
    "NetproxyMessage": {NESTED: "follow applied diagnosis paths activity"},
    "ActivityReport": {NESTED: "services"},
    "ServiceActivity": {
        MATCHED: "service_id confirmation",
        VALIDATED: "refused_port",
        NESTED: "tasks",
        SCALAR: "is_waiting is_active cannot_hold has_timed_out has_overflowed",
    },
    "TaskActivity": {MATCHED: "task_id", SCALAR: "is_idle"},
    "FollowRequest": {
        MATCHED: "format cluster_id node_id applied_version instance_id address boot_id",
        SCALAR: "has_labels obeys_port_access accepts_changes",
        NESTED: "position",
    },
    "PathReport": {NESTED: "failures relays", VALIDATED: "unlisted"},
    "PathCheck": {NESTED: "results", RELAYED: "problems"},
    "PathResult": {
        MATCHED: "peer_id",
        VALIDATED: "port loss_percent rtt_ms",
        SCALAR: "transport state is_received",
    },
    "NetproxyApplied": {SCALAR: "version plane_version", NESTED: "errors"},
    "NetproxyError": {
        BOUNDED: "message service_name",
        VALIDATED: "port",
        SCALAR: "scope is_port_held",
    },
    "Diagnosis": {
        MATCHED: "query_id",
        RELAYED: "node_id plane held_version applied_version problems differences details warnings",
        NESTED: "resolution paths exchange",
    },
    "NameResolution": {
        RELAYED: "name kind network service addresses reason sharing",
        NESTED: "probes",
    },
    "Probe": {RELAYED: "task_id node_id address latency_ns error"},
    "ReadBlobRequest": {
        VALIDATED: "image digest offset",
        MATCHED: "repository credentials_name",
        SCALAR: "is_complete",
    },
    "BlobData": {VALIDATED: "data"},
    # Both have the budget of the field that contains them.
    "TaskText": {BOUNDED: "summary _task_text"},
}


def collect_fields(annotation: Any, fields: dict[str, list[str]]) -> None:
    """Collect the wire field names of every message in a type, keyed by message name."""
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


# --------------------------------------------------------------------------------------- budgets

MESSAGES: tuple[type[Struct], ...] = tuple(dict.fromkeys((*CALLS.values(), *PEER_MESSAGES)))
Path = tuple[tuple[type[Struct], str], ...]
"""The messages and fields that lead from a call's message to one field."""


def is_message(annotation: Any) -> bool:
    return isinstance(annotation, type) and issubclass(annotation, Struct)


def list_dimensions(annotation: Any) -> set[str]:
    """Return the attributes of `Budget` that a type needs."""
    annotation = unwrap_type(annotation)
    if annotation in (str, bytes):
        return {"length"}
    if typing.get_origin(annotation) is tuple:
        return {"items"} | list_dimensions(typing.get_args(annotation)[0])
    assert issubclass(annotation, Struct | int | float | enum.Enum), f"no budget for {annotation}"
    return set()


def list_paths(kind: type[Struct], prefix: Path = ()) -> Iterator[tuple[Path, Any]]:
    """Yield every field below a message, with its type."""
    for field in msgspec.structs.fields(kind):
        path, annotation = (*prefix, (kind, field.name)), unwrap_type(field.type)
        yield path, annotation
        for inner in filter(is_message, (annotation, *typing.get_args(annotation))):
            yield from list_paths(inner, path)


PATHS = [path for message in MESSAGES for path in list_paths(message)]


def build(annotation: Any, length: int = 1, items: int = 1) -> Any:
    """Return a value of the type, with the given string length and number of items."""
    annotation = unwrap_type(annotation)
    if annotation in (str, bytes):
        return ("x" if annotation is str else b"x") * length
    if typing.get_origin(annotation) is tuple:
        item, rest = typing.get_args(annotation)
        if typing.get_origin(item) is tuple:
            return tuple((f"{number:05}", "x" * length) for number in range(items))
        assert rest is ...
        return (build(item, length),) * items
    if is_message(annotation):
        fields = msgspec.structs.fields(annotation)
        return annotation(**{field.name: build(field.type) for field in fields if field.required})
    return next(iter(annotation)) if issubclass(annotation, enum.Enum) else annotation()


def wrap(path: Path, value: Any) -> Any:
    """Return a call's message with this value at the end of the path."""
    for kind, name in reversed(path):
        annotation = next(f.type for f in msgspec.structs.fields(kind) if f.name == name)
        if typing.get_origin(annotation) is tuple and isinstance(value, Struct):
            value = (value,)
        value = replace(build(kind), **{name: value})
    return value


def get_budget_key(kind: type[Struct], attribute: str) -> tuple[str, str]:
    """Return the names of a message and one of its fields."""
    return kind.__name__, attribute


def test_every_message_of_a_worker_has_a_budget() -> None:
    assert all(map(message_sizes.get_message_budget, MESSAGES))
    assert len(message_sizes.MESSAGE_BUDGETS) == len(MESSAGES)


def test_every_field_that_a_worker_can_write_has_a_budget() -> None:
    needed = {
        get_budget_key(*path[-1]): dimensions
        for path, annotation in PATHS
        if (dimensions := list_dimensions(annotation))
    }
    declared = {
        (message, name): {key for key in ("length", "items") if getattr(budget, key) > 0}
        for message, fields in budgets.FIELD_BUDGETS.items()
        for name, budget in fields.items()
    }
    assert declared == needed


@pytest.mark.slow
def test_every_budget_is_enforced_on_decoding() -> None:
    for path, annotation in PATHS:
        root, (kind, name) = path[0][0], path[-1]
        for dimension in list_dimensions(annotation):
            message, field = get_budget_key(kind, name)
            budget = budgets.FIELD_BUDGETS[message][field]
            limit = getattr(budget, dimension)
            oversized = codec.encode(wrap(path, build(annotation, **{dimension: limit + 1})))
            if budget.reject_excess or len(oversized) > (
                message_sizes.get_message_budget(root) or 0
            ):
                with pytest.raises(Rejected, match="exceeds the limit of"):
                    codec.decode(root, oversized)
            else:
                fitting = wrap(path, build(annotation, **{dimension: limit}))
                assert codec.decode(root, oversized) == fitting, path


def test_an_oversized_status_is_logged_and_does_not_affect_the_others(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Other tests have used up the rate limit.
    monkeypatch.setattr(budgets, "_log", logging.getLogger(__name__))
    normal = build(session.TaskReport)
    oversized = replace(normal, status=replace(normal.status, error="x" * 100_000))
    batch = session.StatusBatch(number=1, reports=(normal, oversized, normal))
    data = codec.encode(session.WorkerMessage(statuses=batch))
    received = codec.decode(session.WorkerMessage, data).statuses
    assert received is not None
    assert received.reports[::2] == (normal, normal)
    assert len(received.reports[1].status.error) == budgets.TEXT.length
    assert "truncated=TaskStatus.error" in caplog.text


def test_budgets_are_well_above_what_agents_send() -> None:
    fields = budgets.FIELD_BUDGETS
    for sent, limit in (
        (BATCH_LIMIT, fields["StatusBatch"]["reports"].items),
        (ERROR_LIMIT, fields["TaskStatus"]["error"].length),
        (ANONYMOUS_VOLUMES_LIMIT, fields["TaskStatus"]["volumes"].items),
        (ATTRIBUTE_LIMIT_BYTES, fields["NodeDescription"]["attributes"].length),
        (session.START_IDS_LIMIT, fields["MachineClaim"]["start_ids"].items),
        (MAX_BATCHES_PER_REPORT, fields["HistoryReport"]["batches"].items),
        (MAX_BATCHES_PER_REPORT, fields["HistoryReport"]["packed_batches"].items),
        (max(map(len, history.MEASURES.values())), fields["Sample"]["values"].items),
        (LINE_BYTES, fields["LogLine"]["text"].length),
        (PIECE_BYTES, fields["BlobData"]["data"].length),
    ):
        assert 2 * sent <= limit
