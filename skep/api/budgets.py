"""Size budgets for every field that a worker can send, enforced by `codec.decode`.

The budgets are just large enough for a large node. They are kept low because decoding a message
blocks the manager's event loop.

Consumers still validate the format of each value and may store less of it. A truncated value is one
that the worker could have sent anyway, so truncation cannot be used to bypass validation.
"""

from __future__ import annotations

import itertools
import typing
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import msgspec

from skep.api.message_sizes import KIB, LARGE, MIB
from skep.domain.base import Struct, unwrap_type
from skep.domain.identity import current_caller
from skep.domain.messages.history import REPORT_SAMPLES_LIMIT
from skep.domain.messages.logs import REPORTED_LOSSES_LIMIT, SCOPES_LIMIT
from skep.domain.messages.paths import NAMES_LIMIT, PATHS_LIMIT
from skep.domain.messages.preflight import CHECKS_LIMIT
from skep.domain.messages.session import LOG_OWNERS_LIMIT
from skep.domain.messages.sleep import REPORTED_SERVICES_LIMIT, REPORTED_TASKS_LIMIT
from skep.domain.rows.copies import REPORTED_COPIES_LIMIT
from skep.domain.rows.datapaths import CHECKED_PATHS_LIMIT, REPORTED_FAILURES_LIMIT
from skep.domain.rows.devices import (
    DEVICE_DETAILS_LIMIT,
    DEVICE_PATHS_LIMIT,
    DEVICE_WARNINGS_LIMIT,
    DEVICES_LIMIT,
)
from skep.domain.rows.outages import STALE_TASKS_LIMIT
from skep.domain.rows.positions import HELD_TASKS_LIMIT
from skep.errors import Rejected
from skep.runtime.rejections import create_rejection_log


class Budget(NamedTuple):
    """Size limits for a single field."""

    length: int = 0
    """Maximum length of a string (in characters) or of bytes, including those in a collection."""
    items: int = 0
    """Maximum number of items in a collection."""
    reject_excess: bool = False
    """Reject an oversized message instead of truncating the field and logging a warning."""
    total: int = 0
    """For a nested collection, the maximum number of items across the whole message."""


WORD = Budget(length=1 * KIB)
"""An ID, a name, an address or a digest."""
TEXT = Budget(length=8 * KIB)
"""A human-readable message."""
KEY = Budget(length=16 * KIB, reject_excess=True)
"""A public key or a certificate."""
# A netproxy reports at most a few lines per port, network, service and task.
LINES = Budget(length=8 * KIB, items=10_000)
_ARCHITECTURES = Budget(length=32, items=32, reject_excess=True)
_PER_IMAGE = Budget(length=128, items=32, reject_excess=True)
DEFAULT = Budget(length=8 * KIB, items=1000, reject_excess=True)
"""The fallback for fields not listed below. `test_worker_fields.py` fails if a field uses it."""

_HEADER = {"cluster_id": WORD, "node_id": WORD, "stream_id": WORD}

FIELD_BUDGETS: Mapping[str, Mapping[str, Budget]] = {
    "JoinRequest": {"public_key": KEY, "name": WORD, "address": WORD},
    "CheckJoinRequest": {
        "public_key": KEY,
        "name": WORD,
        "address": WORD,
        "advertised_address": WORD,
        "routes": Budget(length=2 * KIB),
        "token": WORD,
    },
    "ExchangeResult": {"arrivals": Budget(items=CHECKS_LIMIT), "taken_ports": Budget(items=8)},
    "ProbeArrival": {"source": WORD},
    "BecomeManagerRequest": {"public_key": KEY, "control_address": WORD, "raft_address": WORD},
    "RenewRequest": {"public_key": KEY, "storage_key": KEY},
    "RegisterRequest": {
        "cluster_id": WORD,
        "node_id": WORD,
        "name": WORD,
        "instance_id": WORD,
        "managers": Budget(length=1 * KIB, items=256),
        "tasks": Budget(items=HELD_TASKS_LIMIT),
        "outages": Budget(items=4),
    },
    "LogOwnerQuery": {"owner_ids": Budget(length=128, items=LOG_OWNERS_LIMIT)},
    "OutageReport": {"outages": Budget(items=4)},
    "NodeOutage": {
        "component": WORD,
        "reason": TEXT,
        "stale_task_ids": Budget(length=128, items=STALE_TASKS_LIMIT),
    },
    "StatePosition": {"epoch_id": WORD},
    "HeldTask": {
        **dict.fromkeys(("id", "service_name", "image", "release"), WORD),
        "volumes": Budget(length=1 * KIB, items=16),
    },
    "NodeDescription": {
        "hostname": WORD,
        "address": WORD,
        "os": WORD,
        "arch": WORD,
        "plane": WORD,
        "engines": Budget(length=1 * KIB, items=16),
        # The longest attribute, which lists mounts, is up to 16 KiB. Engine labels are attributes
        # too.
        "attributes": Budget(length=64 * KIB, items=1000),
        "disk_problem": Budget(length=4 * KIB),
        "disk_warning": Budget(length=4 * KIB),
    },
    "DeviceInventory": {
        "devices": Budget(items=DEVICES_LIMIT),
        "paths": Budget(length=256, items=DEVICE_PATHS_LIMIT),
        "warnings": Budget(length=256, items=DEVICE_WARNINGS_LIMIT),
    },
    "NodeDevice": {
        **dict.fromkeys(("kind", "id", "problem"), Budget(length=256)),
        **dict.fromkeys(("aliases", "paths"), Budget(length=256, items=DEVICE_DETAILS_LIMIT)),
    },
    "MeshLocation": {
        "public_addresses": Budget(length=1 * KIB, items=8),
        "site": WORD,
        "listen_address": WORD,
    },
    "MachineClaim": {
        "fingerprint": WORD,
        "start_ids": Budget(length=1 * KIB, items=256),
        "address": WORD,
        "boot_id": WORD,
    },
    # Agents send up to 1,000 at a time.
    "StatusBatch": {"reports": Budget(items=2000)},
    "TaskReport": {"task_id": WORD},
    "TaskStatus": {
        "message": TEXT,
        "error": TEXT,
        "written_file": TEXT,
        "check_error": TEXT,
        "session_id": WORD,
        "container_id": WORD,
        "open_ports": Budget(items=64),
        "volumes": Budget(length=8 * KIB, items=256, total=64_000),
    },
    "StopCheckResult": {"message": TEXT},
    "Cause": {
        "details": Budget(length=8 * KIB, items=32, total=8000),
        "data_node_ids": Budget(length=1 * KIB, items=32, total=8000),
    },
    "ImageResponse": {
        "request_id": WORD,
        "digest": WORD,
        "error": TEXT,
        "progress": TEXT,
        "platforms": _PER_IMAGE,
        "deleted_digests": _PER_IMAGE,
    },
    "TagList": {"newer_tag": WORD, "newer_major_tag": WORD, "problem": TEXT},
    "PathResponse": {
        "request_id": WORD,
        "statuses": Budget(items=PATHS_LIMIT),
        "volumes": Budget(items=2 * PATHS_LIMIT),
        "unavailable_engines": Budget(length=1 * KIB, items=16),
        "comparisons": Budget(items=PATHS_LIMIT),
    },
    "FileComparison": {"groups": Budget(items=8)},
    "FileGroup": {"names": Budget(length=1 * KIB, items=NAMES_LIMIT)},
    "MetricsResponse": {"request_id": WORD, "tasks": Budget(items=5000)},
    "TaskCpu": {"task_id": WORD},
    "RouterCounters": {"epoch": WORD, "services": Budget(items=5000)},
    # Each of the 20 buckets can have counts for both revisions.
    "ServiceCounters": {"service_id": WORD, "buckets": Budget(items=64, total=10_000)},
    "BucketCounts": {"latencies": Budget(items=32)},
    "PathStatus": {"identity": WORD},
    "PathProblem": {"id": Budget(length=64), "reason": Budget(length=300)},
    # Never truncated: a copy that is missing from the report counts as lost.
    "CopyReport": {
        "engine": WORD,
        "copies": Budget(items=REPORTED_COPIES_LIMIT, reject_excess=True),
    },
    "LocalCopy": {
        "name": TEXT,
        "engine": WORD,
        "id": WORD,
        "foreign_user": WORD,
        "directory": TEXT,
        "live_directory": TEXT,
        "backup_ids": Budget(length=1 * KIB, items=16, total=16 * REPORTED_COPIES_LIMIT),
    },
    "Handover": {"node_name": WORD},
    "CopyWriter": {"service_id": WORD, "service_name": WORD, "image": WORD},
    "VolumeDeleted": {"id": WORD, "engine": WORD, "problem": TEXT},
    "LogsHeader": _HEADER,
    "LogPage": {
        "task_id": WORD,
        "position": WORD,
        "problem": TEXT,
        # A log page is about 32 KiB, which may consist entirely of empty lines, plus up to 1 MiB of
        # hook output.
        "lines": Budget(items=100_000),
    },
    "LogOrigin": dict.fromkeys(
        ("task_id", "task_name", "service_id", "service_name", "stack_id", "user"), WORD
    ),
    "LogReport": {
        "losses": Budget(items=REPORTED_LOSSES_LIMIT),
        "found_scopes": Budget(items=SCOPES_LIMIT),
    },
    "MissingLogs": {"owner_id": WORD, "service_name": WORD},
    "LogLine": {"text": Budget(length=4 * MIB)},
    "CheckReaderRequest": {
        "certificate": KEY,
        "digest": WORD,
        "repository": WORD,
        "credentials_name": WORD,
    },
    "LocateImageRequest": {"digest": WORD},
    "LocatePulledRequest": {"digest": WORD},
    # Never truncated: the node would delete any image that is missing from the response.
    "GetImageNeedsRequest": {
        "references": Budget(length=8 * KIB, items=100_000, reject_excess=True)
    },
    "ImageReport": {"digest": WORD, "problem": TEXT, "cached_id": TEXT},
    # Agents send up to 60 at a time.
    "HistoryReport": {"batches": Budget(items=120), "packed_batches": Budget(items=120)},
    "PackedBatch": {"series": Budget(length=3 * MIB), "values": Budget(length=MIB)},
    "SampleBatch": {
        "samples": Budget(items=REPORT_SAMPLES_LIMIT, total=REPORT_SAMPLES_LIMIT),
    },
    "Sample": {"values": Budget(items=32), "service": WORD, "name": WORD},
    "ExecHeader": _HEADER,
    "ExecOutput": {
        "operation_id": WORD,  # A chunk of a file or backup, or a task's entire process list.
        "data": Budget(length=LARGE, reject_excess=True),
        "problem": TEXT,
    },
    "PushOutput": {
        "architectures": _ARCHITECTURES,
        "data": Budget(length=MIB, reject_excess=True),
        "blobs": Budget(items=20_000, reject_excess=True),
        "layers": Budget(items=20_000, reject_excess=True),
        "image": WORD,
        "node": WORD,
        "problem": TEXT,
    },
    "Blob": {"digest": WORD},
    "Layer": {"diff_id": WORD},
    "FollowRequest": {
        "cluster_id": WORD,
        "node_id": WORD,
        "instance_id": WORD,
        "address": WORD,
        "boot_id": WORD,
    },
    "ActivityReport": {"services": Budget(items=REPORTED_SERVICES_LIMIT)},
    "ServiceActivity": {"service_id": WORD, "tasks": Budget(items=REPORTED_TASKS_LIMIT)},
    "TaskActivity": {"task_id": WORD},
    "NetproxyApplied": {"errors": Budget(items=LINES.items)},
    "NetproxyError": {"message": TEXT, "service_name": WORD},
    "PathReport": {
        "failures": Budget(items=REPORTED_FAILURES_LIMIT),
        "relays": Budget(items=REPORTED_FAILURES_LIMIT),
    },
    "PathCheck": {
        "results": Budget(items=CHECKED_PATHS_LIMIT),
        "problems": Budget(length=8 * KIB, items=16),
    },
    "PathResult": {"peer_id": WORD},
    "Diagnosis": {
        "query_id": WORD,
        "node_id": WORD,
        "plane": WORD,
        "problems": LINES,
        "differences": LINES,
        "warnings": LINES,
        "details": LINES,
    },
    "NameResolution": {
        "name": WORD,
        "kind": WORD,
        "network": WORD,
        "service": WORD,
        "reason": TEXT,
        "addresses": Budget(length=1 * KIB, items=65_536),
        "sharing": Budget(length=1 * KIB, items=10_000),
        "probes": Budget(items=256),
    },
    "Probe": {"task_id": WORD, "node_id": WORD, "address": WORD, "error": TEXT},
    "ReadBlobRequest": {
        "image": WORD,
        "digest": WORD,
        "repository": WORD,
        "credentials_name": WORD,
    },
    "BlobData": {"data": Budget(length=2 * MIB, reject_excess=True)},
}
"""Budgets by message and field name. Numbers, booleans and enums need no entry."""

_STRINGS: Mapping[Any, Callable[[Any], Iterable[str]]] = {
    str: iter,
    tuple[str, str]: itertools.chain.from_iterable,
}

_log = create_rejection_log(__name__)


@dataclass(slots=True)
class _Usage:
    """Tracks a message's budget usage: truncated fields, and item counts for fields with a
    `total`.
    """

    truncated: set[str] = field(default_factory=set)
    items: dict[str, int] = field(default_factory=dict)


_Fit = Callable[[Any, _Usage], Any]
"""A function that truncates a value to its budget. It returns the same object if the value already
fits.
"""


def limit_decoder(
    kind: type[Struct], decode: Callable[[bytes], Any], limit_bytes: int
) -> Callable[[bytes], Any]:
    """Wrap a decoder so that it enforces the budgets of a worker's message.

    The wrapper raises Rejected if a message exceeds `limit_bytes`, or cannot be truncated to fit.
    """
    fit = _compile_struct(kind)

    def decode_within_budget(data: bytes) -> Any:
        if len(data) > limit_bytes:
            raise Rejected(f"{kind.__name__}: message exceeds the limit of {limit_bytes} bytes")
        usage = _Usage()
        message = fit(decode(data), usage)
        if truncated := usage.truncated:
            caller = current_caller.get()
            sender = "unknown" if caller is None else caller.identity.name
            _log.warning(
                "node=%s truncated=%s why=over budget", sender, ",".join(sorted(truncated))
            )
        return message

    return decode_within_budget


def _compile_struct(kind: type[Struct]) -> _Fit:
    budgets = FIELD_BUDGETS.get(kind.__name__, {})
    # Most values are empty or short strings, so they are checked inline without a function call.
    fields: list[tuple[str, int, _Fit]] = []
    for member in msgspec.structs.fields(kind):
        budget = budgets.get(member.name, DEFAULT)
        if fit := _compile(member.type, budget, f"{kind.__name__}.{member.name}"):
            length = budget.length if unwrap_type(member.type) in (str, bytes) else 0
            fields.append((member.name, length, fit))

    def fit_struct(message: Any, usage: _Usage) -> Any:
        for name, length, fit in fields:
            value = getattr(message, name)
            if not value or (length and len(value) <= length):
                continue
            if (fitted := fit(value, usage)) is not value:
                message = msgspec.structs.replace(message, **{name: fitted})
        return message

    return fit_struct


def _compile(annotation: Any, budget: Budget, name: str) -> _Fit | None:
    """Return a function that enforces a budget on values of a type, or None for fixed-size
    types.
    """
    annotation = unwrap_type(annotation)

    def truncate(value: Any, limit: int, usage: _Usage) -> Any:
        if len(value) <= limit:
            return value
        if budget.reject_excess:
            raise Rejected(f"{name}: length {len(value)} exceeds the limit of {limit}")
        usage.truncated.add(name)
        return value[:limit]

    if annotation in (str, bytes):
        return lambda value, usage: truncate(value, budget.length, usage)
    if typing.get_origin(annotation) is not tuple:
        return _compile_struct(annotation) if issubclass(annotation, Struct) else None
    item, *others = typing.get_args(annotation)
    assert all(other in (..., item) for other in others), name
    count = budget.items if others == [...] else 1 + len(others)
    fit_item, length = _compile(item, budget, name), budget.length
    # Strings and string pairs are checked in bulk rather than with one call each.
    strings = _STRINGS.get(item)

    def fit_tuple(values: Any, usage: _Usage) -> Any:
        if budget.total and others == [...]:
            used = usage.items.get(name, 0)
            values = truncate(values, min(count, budget.total - used), usage)
            usage.items[name] = used + len(values)
        else:
            values = truncate(values, count, usage)
        if fit_item is None or (strings and max(map(len, strings(values)), default=0) <= length):
            return values
        fitted = [fit_item(value, usage) for value in values]
        return tuple(fitted) if usage.truncated else values

    return fit_tuple
