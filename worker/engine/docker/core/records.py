"""The engine's record of each container, in a file and in a label of the container.

The file is needed while dockerd doesn't answer and after the container is removed, the label if the
file was lost. If neither can be read, the container's other labels say whose it is.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

import msgspec

from skep.domain.base import Pairs, Struct, TaskId, replace
from skep.domain.options.templates import TemplateValues
from skep.domain.spec.service import HealthCheck
from skep.worker.engine.protocol import Exit, Started

RECORD_FORMAT = 1
RECORD_FILE = "container.json"

NODE_LABEL = "io.skep.node"
CLUSTER_LABEL = "io.skep.cluster"
# Swarm's name, for which tools look.
TASK_LABEL = "com.docker.swarm.task.id"
RECORD_LABEL = "io.skep.record"
# Ends the names of containers that only show whether a task's own could start.
TRIAL_SUFFIX = ".trial"


class HookRecord(Struct, frozen=True, kw_only=True):
    """A hook that runs in a container, or has run. `why` it has failed is "" if it hasn't, and None
    while it runs."""

    name: str
    exec_id: str
    why: str | None = None


class ContainerRecord(Struct, frozen=True, kw_only=True):
    """One task's container. `stop_signal` and `stop_grace_ns` apply unless managers have sent
    another policy since. `image_stop_signal` is for policies without a signal, and "" in records of
    older releases. `namespace` is the file of its network namespace, or "" for a network of
    Docker's. `cgroup_parent` is the folder of its control groups, or "" for the engine's own.
    `steps` is how many containers run before it, one after the other. `values` are those of its
    hooks' templates."""

    format: int
    task_id: TaskId
    name: str
    container_id: str = ""
    stop_signal: str = "SIGTERM"
    image_stop_signal: str = ""
    stop_grace_ns: int = 0
    health: HealthCheck | None = None
    memory_bytes: int | None = None
    pids: int | None = None
    namespace: str = ""
    cgroup_parent: str = ""
    started: Started | None = None
    exit: Exit | None = None
    hooks: tuple[HookRecord, ...] = ()
    steps: int = 0
    values: TemplateValues | None = None
    volumes: Pairs = ()
    """Its anonymous volumes, as (target, name)."""
    retains_volumes: bool = False
    """Whether they were known to be retained when the container was created."""
    is_reclaimed: bool = False
    """Whether its containers were removed to free disk space."""

    @property
    def may_hold_data(self) -> bool:
        """Whether its anonymous volumes must outlive the container unless the agent deletes them
        explicitly. Managers may decide to retain them at any time after the start."""
        return bool(self.volumes) and (self.retains_volumes or self.started is not None)


def step_name(name: str, number: int) -> str:
    """The name of a container that runs before the one called `name`."""
    return f"{name}.pre_start.{number}"


_STEP_SUFFIX = re.compile(r"\.pre_start\.[0-9]+$")
_decoder = msgspec.json.Decoder(ContainerRecord)


def encode_record(record: ContainerRecord) -> str:
    """A record as text."""
    return msgspec.json.encode(record).decode()


def is_helper(listed: Mapping[str, Any]) -> bool:
    """Whether a container in a listing is a trial or a step, and not a task's own."""
    name = _name(listed)
    return name.endswith(TRIAL_SUFFIX) or _STEP_SUFFIX.search(name) is not None


def _name(listed: Mapping[str, Any]) -> str:
    return next(iter(listed.get("Names") or ()), "").removeprefix("/")


def record_of_listed(listed: Mapping[str, Any]) -> ContainerRecord | None:
    """The record of a container in a listing; None if it isn't known whose it is, or if it isn't a
    task's own."""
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


def start_in(record: ContainerRecord) -> Started | None:
    """The start of a container, with its id, which the record has only once."""
    if record.started is None:
        return None
    return replace(record.started, container_id=bytes.fromhex(record.container_id))


def decode_record(text: str | bytes) -> ContainerRecord | None:
    """The record in a text; None for invalid text and for a record of a newer release."""
    try:
        record = _decoder.decode(text)
    except msgspec.MsgspecError:
        return None
    return record if record.format <= RECORD_FORMAT else None
