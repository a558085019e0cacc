"""Nodes, and the notes of a node's description that Skep itself reads."""

from __future__ import annotations

import enum

from skep.domain import wire_text
from skep.domain.address import is_plain_ip
from skep.domain.base import SECOND_NS, NodeId, Pairs, Struct, VolumeId, lookup
from skep.domain.rows.objects import Object
from skep.domain.spec.service import PROCESS

RELEASE_NOTE = "skep"
"""The release of Skep that the node's agent runs."""

ENCRYPTION_NOTE = "network.encryption"
"""By what means a node encrypts, or `NO_ENCRYPTION`, a colon, and why it can't."""

WIREGUARD_KEY_NOTE = "network.wireguard-key"
"""The node's public WireGuard key, in base64. Absent where it can't encrypt."""

SUBNETS_NOTE = "network.subnets"
"""How many subnets a network may have for the node's netproxy. Absent where that is one."""

SUBNETS_LIMIT = 8
"""How many a network may have at all."""

NO_ENCRYPTION = "none"

ENGINE_NOTE = "docker.id"
"""The id of the node's Docker engine. Copied machines may have the same."""

ENGINE_DATA_NOTE = "docker.data"
"""The engine's host name and data root, which distinguish engines with the same id. Agents of Skep
0.2.0 do not report it."""

BOOT_NOTE = "boot"
"""The kernel's random id of its present run, which no two machines share."""


def can_encrypt(notes: Pairs) -> bool:
    """Whether the node says that it can. One that says nothing can't."""
    said = lookup(notes, ENCRYPTION_NOTE)
    return said is not None and wire_text.split_note(said)[0] != NO_ENCRYPTION


class NodeRole(enum.Enum):
    """The role of a node."""

    MANAGER = "manager"
    WORKER = "worker"


class NodeState(enum.Enum):
    """The state of a node, as the leader sees it."""

    UNKNOWN = "unknown"
    READY = "ready"
    DOWN = "down"


class Availability(enum.Enum):
    """The operator's decision about tasks on a node."""

    ACTIVE = "active"
    PAUSE = "pause"
    DRAIN = "drain"


JOB_DEADLINE_NS = 3600 * SECOND_NS
"""How long running jobs may take to end on a drained node, unless the operator says otherwise. As
in Nomad."""


class NodeDescription(Struct, frozen=True, kw_only=True):
    """A node's description of itself, sent when it registers. `plane` is the data plane of its
    netproxy, "" without one. With a `disk_problem` it can neither start nor stop tasks. A
    `disk_warning` names other disks that are full or nearly full. While `is_engine_disk_full`, the
    node can't start containers."""

    hostname: str
    address: str = ""
    os: str = ""
    arch: str = ""
    cpu_nano: int = 0
    memory_bytes: int = 0
    engines: tuple[str, ...] = ()
    notes: Pairs = ()
    plane: str = ""
    disk_problem: str = ""
    disk_warning: str = ""
    is_engine_disk_full: bool = False

    @property
    def ip_address(self) -> str:
        """The `address` for use by other machines; "" if it is invalid. Release 0.2.0 stored
        addresses unchecked."""
        return self.address if is_plain_ip(self.address) else ""

    @property
    def disk_alert(self) -> str:
        """All that is wrong with the node's disks, and what to do; "" if nothing is."""
        if not self.disk_warning:
            return self.disk_problem
        if self.disk_problem:
            return f"{self.disk_warning}, {self.disk_problem}"
        return f"{self.disk_warning}; free some space"

    def is_disk_full_for(self, engine: str) -> bool:
        """Whether a full disk keeps tasks of this engine from starting on the node."""
        return bool(self.disk_problem) or (self.is_engine_disk_full and engine != PROCESS)

    @property
    def has_netproxy(self) -> bool:
        """Whether the node forwards traffic: it has an address on the ingress network, and managers
        wait for it when endpoints change."""
        return bool(self.plane)


class RemovedVolume(Struct, frozen=True, kw_only=True):
    """A removed volume whose files a node has yet to delete. `engine` is that of the tasks that had
    it there, "" if it isn't known; `problem` is why the last attempt failed. `owner` is the
    deployer to whose quota the volume counted, if it was one."""

    id: VolumeId
    name: str
    engine: str = ""
    problem: str = ""
    owner: str = ""
    is_confined: bool = False
    """Whether a deployer removed it. An engine volume that only admins may use then stays."""


class Machine(Struct, frozen=True, kw_only=True):
    """A machine that has a node's key. `fingerprint` is a hash of its hardware ID and its state
    directory's inode, `start_id` identifies the latest start of its agent, and `boot_id` that of
    its kernel. Agents of release 0.2.0 have no fingerprint."""

    address: str = ""
    fingerprint: str = ""
    start_id: str = ""
    boot_id: str = ""


class Duplicate(Struct, frozen=True, kw_only=True):
    """A machine with a copy of a node's state, which managers reject until an administrator
    decides. `seen_at_ns` is when it was detected. If it `was_node`, it may have run tasks."""

    id: str
    machine: Machine
    seen_at_ns: int = 0
    was_node: bool = False

    @property
    def label(self) -> str:
        """Its address and short ID, for messages."""
        return f"{self.machine.address} ({self.id[:12]})"


PROCESSES_LABEL = "skep.processes"
"""A node's label, which is "off" if its engine for processes must not be used."""


class Node(Object, frozen=True, kw_only=True):
    """A machine. Operators set the `labels`; the node sends its description. The allocator sets
    `ingress_address`, its address on the ingress network. `desired_role` is the role that an
    operator requested last. `storage_role` is what it does for shared volumes: it has a "copy" of
    them, is the "arbiter", or nothing. While it is drained, tasks of jobs that had begun may go on
    until `jobs_end_ns`. Until the files of `removed_volumes` are deleted, no task with a volume of
    that name comes to the node.

    `machine` is the machine that is the node, and `duplicates` are others that have used its key.
    `previous_machine` was the node until its address, fingerprint or lineage changed, at
    `machine_changed_at_ns`. While it `is_changing_machine`, the node has been handed over to
    `machine`, which has not registered yet."""

    id: NodeId
    name: str
    role: NodeRole
    description: NodeDescription
    labels: Pairs = ()
    availability: Availability = Availability.ACTIVE
    state: NodeState = NodeState.UNKNOWN
    message: str = ""
    control_address: str = ""
    runs_tasks: bool = True
    ingress_address: str = ""
    desired_role: NodeRole | None = None
    storage_role: str = ""
    jobs_end_ns: int | None = None
    removed_volumes: tuple[RemovedVolume, ...] = ()
    machine: Machine | None = None
    duplicates: tuple[Duplicate, ...] = ()
    previous_machine: Machine | None = None
    machine_changed_at_ns: int = 0
    is_changing_machine: bool = False

    @property
    def current_machine(self) -> Machine:
        """The machine that is the node, also if its agent reports no fingerprint."""
        boot_id = lookup(self.description.notes, BOOT_NOTE) or ""
        return self.machine or Machine(address=self.description.address, boot_id=boot_id)

    def is_duplicate_address(self, address: str) -> bool:
        """Whether an IP address belongs to one of the node's duplicates, and not to the node."""
        is_recorded = any(duplicate.machine.address == address for duplicate in self.duplicates)
        return is_recorded and address != self.current_machine.address


def have_one_engine(one: Node, other: Node) -> bool:
    """Whether two nodes run their containers by the very same Docker engine, as those of a local
    cluster do."""
    notes = one.description.notes, other.description.notes
    data_roots = {lookup(reported, ENGINE_DATA_NOTE) for reported in notes} - {None}
    return len(data_roots) <= 1 and all(
        (said := lookup(notes[0], name)) is not None and said == lookup(notes[1], name)
        for name in (ENGINE_NOTE, BOOT_NOTE)
    )


def has_engine(node: Node, engine: str) -> bool:
    """Whether a node may run tasks by this engine."""
    is_off = engine == PROCESS and lookup(node.labels, PROCESSES_LABEL) == "off"
    return engine in node.description.engines and not is_off
