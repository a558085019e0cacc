"""The record of each container, stored both in a file and in a container label.

The file is used while dockerd is unavailable and after the container is removed. If it is lost, a
copy in /run or else the label is used. If none is readable, other labels identify the task.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

import msgspec

from skep.domain.base import Pairs, Struct, TaskId, replace
from skep.domain.logs import LogOrigin
from skep.domain.options.templates import TemplateValues, expand_run
from skep.domain.rows.devices import DeviceGrant
from skep.domain.spec.service import HealthCheck, RunSpec
from skep.worker.engine.protocol import Exit, Started

RECORD_FORMAT = 1
RECORD_FILE = "container.json"

NODE_LABEL = "io.skep.node"
CLUSTER_LABEL = "io.skep.cluster"
# Uses Swarm's label name, which third-party tools look for.
TASK_LABEL = "com.docker.swarm.task.id"
RECORD_LABEL = "io.skep.record"
# Name suffix of preflight containers, which only test whether a task's container can start.
PREFLIGHT_SUFFIX = ".trial"


class HookRecord(Struct, frozen=True, kw_only=True):
    """A hook that is running or has run in a container."""

    name: str
    exec_id: str
    reason: str | None = None
    """Failure reason: "" if the hook succeeded, and None while it is running."""


class ProcessIdentity(Struct, frozen=True, kw_only=True):
    """Distinguishes a process from all others that have had its PID."""

    boot_id: str
    start_ticks: int


class ContainerRecord(Struct, frozen=True, kw_only=True):
    """Persistent state of one task's container."""

    format: int
    task_id: TaskId
    name: str
    container_id: str = ""
    stop_signal: str = "SIGTERM"
    """Stop signal, unless overridden by a later stop policy."""
    image_stop_signal: str = "SIGTERM"
    """Used for stop policies without a signal."""
    stop_grace_ns: int = 0
    """Stop grace period, unless overridden by a later stop policy."""
    health: HealthCheck | None = None
    memory_bytes: int | None = None
    pids: int | None = None
    namespace: str = ""
    """Path of the network namespace, or "" if the container uses a Docker network."""
    cgroup_parent: str = ""
    """Parent cgroup, or "" for the engine's default."""
    started: Started | None = None
    exit: Exit | None = None
    hooks: tuple[HookRecord, ...] = ()
    steps: int = 0
    """Number of pre-start containers, which run in sequence."""
    values: TemplateValues | None = None
    """Template values for the task's hooks, readiness check and leader check."""
    volumes: Pairs = ()
    """Anonymous volumes, as (target, name) pairs."""
    retains_volumes: bool = False
    """Whether the anonymous volumes were known to be retained when the container was created."""
    is_reclaimed: bool = False
    """Whether the task's containers were removed to free disk space."""
    has_ambient_capabilities: bool = False
    """Whether Skep's runtime gives the container's capabilities to its user, who is not root."""
    has_custom_runtime: bool = False
    main_process: ProcessIdentity | None = None
    """The identity of `started.pid`, or None if that process has never been visible."""
    is_start_withheld: bool = False
    """Whether it is certain that the engine has not been asked to start the container."""
    step_id: str = ""
    """ID of the pre-start container that was started last."""
    storage: tuple[str, ...] | None = None
    """The named volumes and host paths that the task can write to, or None if they are unknown."""
    devices: tuple[DeviceGrant, ...] = ()
    owner_task_ids: tuple[TaskId, ...] = ()
    """The tasks that must be running when the container starts."""
    network_owner_id: TaskId | None = None
    """The task whose network namespace the container has joined."""
    hostname: str = ""
    """The hostname of the container, or of its network owner. Empty if it is the node's."""
    is_isolated: bool = False
    """Whether the container stands in for a dependent's, and must not start; see `namespaces`."""
    log_origin: LogOrigin | None = None

    @property
    def service_name(self) -> str:
        """The name of the task's service."""
        return self.name.rsplit(".", 2)[0]

    @property
    def may_hold_data(self) -> bool:
        """Whether the anonymous volumes must be preserved when the container is removed.

        Managers may decide to retain them at any time after the container starts, so the agent
        deletes them in a separate step.
        """
        return bool(self.volumes) and (self.retains_volumes or self.started is not None)


def step_name(name: str, number: int) -> str:
    """Return the name of a pre-start container, given the main container's name."""
    return f"{name}.pre_start.{number}"


_STEP_SUFFIX = re.compile(r"\.pre_start\.[0-9]+$")
_decoder = msgspec.json.Decoder(ContainerRecord)


def encode_record(record: ContainerRecord) -> str:
    """Encode a record as JSON."""
    return msgspec.json.encode(record).decode()


def is_helper(listed: Mapping[str, Any]) -> bool:
    """Return whether a listed container is a preflight or pre-start container."""
    name = _name(listed)
    return name.endswith(PREFLIGHT_SUFFIX) or _STEP_SUFFIX.search(name) is not None


def _name(listed: Mapping[str, Any]) -> str:
    return next(iter(listed.get("Names") or ()), "").removeprefix("/")


def record_from_listing(listed: Mapping[str, Any]) -> ContainerRecord | None:
    """Return the record of a listed container, or None if it is not a task's main container."""
    name = _name(listed)
    if is_helper(listed):
        return None
    labels = listed.get("Labels") or {}
    record = decode_record(labels.get(RECORD_LABEL, ""))
    if record is None and labels.get(TASK_LABEL):
        record = ContainerRecord(
            format=RECORD_FORMAT, task_id=TaskId(labels[TASK_LABEL]), name=name
        )
    return None if record is None else replace(record, container_id=str(listed["Id"]))


def get_started(record: ContainerRecord) -> Started | None:
    """Return a record's start information, with the container ID filled in."""
    if record.started is None:
        return None
    return replace(record.started, container_id=bytes.fromhex(record.container_id))


def expand_check(record: ContainerRecord, check: HealthCheck) -> HealthCheck:
    """Expand the templates in a check. The record's health check is already expanded."""
    if check == record.health or record.values is None:
        return check
    return expand_run(RunSpec(ready=check), record.values).ready or check


def decode_record(text: str | bytes) -> ContainerRecord | None:
    """Decode a record. Return None if it is invalid or was written by a newer release."""
    try:
        record = _decoder.decode(text)
    except msgspec.MsgspecError:
        return None
    return record if record.format <= RECORD_FORMAT else None
