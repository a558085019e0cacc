"""Nodes, and the well-known attributes in a node's description."""

from __future__ import annotations

import enum
import re
from typing import NamedTuple

from skep.domain.address import VXLAN_PORT, WIREGUARD_PORT, is_plain_ip
from skep.domain.base import SECOND_NS, NodeId, Pairs, Struct, VolumeId, lookup, replace
from skep.domain.mesh import MeshLocation
from skep.domain.principal import Principal
from skep.domain.rows.copies import ExpectedCopy
from skep.domain.rows.datapaths import PathFault
from skep.domain.rows.devices import DeviceInventory
from skep.domain.rows.objects import Object
from skep.domain.rows.outages import NodeOutage, OutageStage
from skep.domain.rows.positions import NewerState, StatePosition
from skep.domain.spec.service import PROCESS
from skep.domain.tasktext import Text

RELEASE_ATTRIBUTE = "skep"
"""The Skep version that the node's agent runs."""

ENCRYPTION_ATTRIBUTE = "network.encryption"
"""The node's encryption method, or `UNAVAILABLE`."""

WIREGUARD_KEY_ATTRIBUTE = "network.wireguard-key"
"""The node's public WireGuard key, in base64. Absent if the node cannot encrypt."""


PORTS_ATTRIBUTE = "network.ports"
"""The node's `OverlayPorts`. Absent if they are the defaults."""

SUBNETS_LIMIT = 8
"""Maximum number of subnets per network."""

MTU_ATTRIBUTE = "network.mtu"
"""The MTU of the interface that carries overlay traffic."""

UNAVAILABLE = "none"
"""The value of an attribute for a feature that a node is missing; see `as_unavailable`."""

REASON_SUFFIX = ".reason"

ENGINE_ATTRIBUTE = "docker.id"
"""The ID of the node's Docker engine. Cloned machines may share it."""

ENGINE_DATA_ATTRIBUTE = "docker.data"
"""The engine's host name and data root, which distinguish engines with the same ID."""

BOOT_ATTRIBUTE = "boot"
"""The kernel's random boot ID, which is unique across machines."""

REBOOT_ATTRIBUTE, REBOOT_SUPPORTED = "reboot", "supported"
"""Whether the agent may reboot its machine."""

REBOOT_ERROR_ATTRIBUTE = "reboot.error"
"""The ID of the last reboot that the agent failed to start, followed by ": " and the reason."""


class OverlayPorts(NamedTuple):
    """The UDP ports for traffic between tasks, which must be the same on all nodes."""

    vxlan: int = VXLAN_PORT
    wireguard: int = WIREGUARD_PORT

    @property
    def attributes(self) -> Pairs:
        """The node attributes that report these ports."""
        text = f"vxlan {self.vxlan}, wireguard {self.wireguard}"
        return () if self == OverlayPorts() else ((PORTS_ATTRIBUTE, text),)


def parse_overlay_ports(attributes: Pairs) -> OverlayPorts:
    """Return the ports in a node's attributes, or the defaults if they are absent or invalid."""
    text = lookup(attributes, PORTS_ATTRIBUTE) or ""
    match = re.fullmatch(r"vxlan ([0-9]{1,5}), wireguard ([0-9]{1,5})", text)
    ports = OverlayPorts(int(match[1]), int(match[2])) if match else OverlayPorts()
    return ports if all(0 < port < 1 << 16 for port in ports) else OverlayPorts()


def can_encrypt(attributes: Pairs) -> bool:
    """Return whether a node's attributes report that it supports encryption."""
    return lookup(attributes, ENCRYPTION_ATTRIBUTE) not in (None, UNAVAILABLE)


def as_unavailable(name: str, reason: str) -> Pairs:
    """Return the attributes that report why the feature with attribute `name` is unavailable."""
    return (name, UNAVAILABLE), (name + REASON_SUFFIX, reason)


def unavailable_reason(attributes: Pairs, name: str) -> str:
    """Return why a node reports a feature as unavailable, or "" if it gives no reason."""
    is_unavailable = lookup(attributes, name) == UNAVAILABLE
    return (lookup(attributes, name + REASON_SUFFIX) or "") if is_unavailable else ""


class NodeRole(enum.Enum):
    """The role of a node."""

    MANAGER = "manager"
    WORKER = "worker"


class NodeState(enum.Enum):
    """The state of a node, as observed by the leader."""

    UNKNOWN = "unknown"
    READY = "ready"
    DOWN = "down"


class Availability(enum.Enum):
    """Whether a node accepts tasks, as set by an operator."""

    ACTIVE = "active"
    PAUSE = "pause"
    DRAIN = "drain"


JOB_DEADLINE_NS = 3600 * SECOND_NS
"""The default time that running jobs have to finish on a drained node, as in Nomad."""


class NodeDescription(Struct, frozen=True, kw_only=True):
    """A node's self-reported description, sent at registration."""

    hostname: str
    address: str = ""
    os: str = ""
    arch: str = ""
    cpu_nano: int = 0
    memory_bytes: int = 0
    engines: tuple[str, ...] = ()
    attributes: Pairs = ()
    """Additional properties of the node, by name."""
    plane: str = ""
    """The data plane of the node's netproxy, or "" if it has none."""
    disk_problem: str = ""
    """A description of the node's disk problem. If set, the node can neither start nor stop
    tasks.
    """
    disk_warning: str = ""
    """Describes other disks that are full or nearly full."""
    is_engine_disk_full: bool = False
    """If set, the node cannot start containers."""
    mesh: MeshLocation | None = None
    """Present exactly if the cluster is a mesh. `address` may then be private, be shared with other
    nodes, and change.
    """
    inventory: DeviceInventory = DeviceInventory()
    """The node's devices."""
    disk_bytes: int = 0
    """The size of the file system that holds task data, or 0 if it is unknown."""

    @property
    def ip_address(self) -> str:
        """The `address` for use by other machines, or "" if it is invalid."""
        return self.address if is_plain_ip(self.address) else ""

    @property
    def disk_alert(self) -> str:
        """A description of the node's disk problems with advice, or "" if there are none."""
        problems = ", ".join(filter(None, (self.disk_warning, self.disk_problem)))
        return problems and f"{problems}; free some space"

    def is_disk_full_for(self, engine: str) -> bool:
        """Return whether a full disk prevents tasks of this engine from starting on the node."""
        return bool(self.disk_problem) or (self.is_engine_disk_full and engine != PROCESS)

    @property
    def has_netproxy(self) -> bool:
        """Whether the node forwards traffic.

        Such a node has an address on the ingress network, and managers wait for it when endpoints
        change.
        """
        return bool(self.plane)


class RemovedVolume(Struct, frozen=True, kw_only=True):
    """A removed volume that is pending deletion on a node."""

    id: VolumeId
    name: str
    principal: Principal
    """Who removed the volume. An admin-only engine volume is deleted only for an admin."""
    engine: str = ""
    """The engine of the tasks that used the volume on the node, or "" if unknown."""
    problem: Text = ""
    """Why the last attempt to delete the files failed."""
    owner: str = ""
    """The deployer that the volume was charged to, if any."""
    requested_at_ns: int = 0
    """Tells the deletions of one volume apart. A node can have several copies of it over time."""
    spares_retained: bool = False
    """Whether only an old copy is deleted, and not the copies that the node has set aside."""
    requires_empty: bool = False
    """Whether the node deletes only an empty copy that Skep has used, as after a failed restore."""
    copy: ExpectedCopy | None = None
    """The recorded copy. The node deletes no other copy. Without a record, it deletes only a copy
    that Skep has used, or that is empty.
    """


class Machine(Struct, frozen=True, kw_only=True):
    """A physical or virtual machine that holds a node's private key."""

    address: str = ""
    fingerprint: str = ""
    """A hash of the hardware ID and the state directory's inode."""
    start_id: str = ""
    """Identifies the latest start of the agent."""
    boot_id: str = ""
    """Identifies the latest boot of the kernel."""


class Duplicate(Struct, frozen=True, kw_only=True):
    """A machine with a copy of a node's state.

    Managers reject it until an admin resolves the conflict.
    """

    id: str
    machine: Machine
    seen_at_ns: int = 0
    """When the duplicate was detected."""
    was_node: bool = False
    """Whether the machine previously acted as the node, in which case it may have run tasks."""

    @property
    def label(self) -> str:
        """The duplicate's address and short ID, for use in messages."""
        return f"{self.machine.address} ({self.id[:12]})"


class NodeReboot(Struct, frozen=True, kw_only=True):
    """The state of a node that has been drained for a reboot."""

    id: str
    principal: Principal
    availability: Availability
    """The availability to restore afterward."""
    may_stop_tasks: bool = False
    """Whether the drain stops tasks that cannot run elsewhere without waiting for a deadline."""
    boot_id: str = ""
    """The boot that the agent must end. Empty until the node is drained."""
    is_suspended: bool = False
    """The node has reconnected, so the order is withheld until the leader has checked it again."""


PROCESSES_LABEL = "skep.processes"
"""A node label that disables the process engine on the node if it is "off"."""


class Node(Object, frozen=True, kw_only=True):
    """A machine in the cluster."""

    id: NodeId
    name: str
    role: NodeRole
    description: NodeDescription
    """Reported by the node."""
    labels: Pairs = ()
    """Set by operators."""
    availability: Availability = Availability.ACTIVE
    state: NodeState = NodeState.UNKNOWN
    message: str = ""
    control_address: str = ""
    runs_tasks: bool = True
    ingress_address: str = ""
    """The node's address on the ingress network, set by the allocator."""
    desired_role: NodeRole | None = None
    """The role that an operator last requested."""
    storage_role: str = ""
    """The node's role in shared storage: "copy", "arbiter" or ""."""
    jobs_end_at_ns: int | None = None
    """While the node is drained, job tasks that have already started may run until this time."""
    removed_volumes: tuple[RemovedVolume, ...] = ()
    """Volumes that are pending deletion. Until a volume is deleted, tasks that use a volume with
    the same name are not scheduled on the node.
    """
    machine: Machine | None = None
    """The machine that currently acts as the node."""
    duplicates: tuple[Duplicate, ...] = ()
    """Other machines that have used the node's key."""
    previous_machine: Machine | None = None
    """The machine record from before the last change to the node's address, fingerprint or agent
    start history.
    """
    machine_changed_at_ns: int = 0
    """When `machine` replaced `previous_machine`."""
    is_changing_machine: bool = False
    """The node has been handed over to `machine`, which has not registered yet."""
    ignores_budget: bool = False
    """Whether the current drain stops tasks regardless of their disruption budgets."""
    node_timeout_ns: int = 0
    """Overrides `Cluster.node_timeout_ns` for this node, unless it is 0."""
    is_unresponsive: bool = False
    """The node has missed three heartbeats, but its timeout has not expired, so it is still READY.
    It keeps its tasks, and gets no new tasks.
    """
    is_relay: bool = False
    """Whether the leader has selected this manager to forward traffic between the nodes of a mesh
    that have no direct path.
    """
    path_faults: tuple[PathFault, ...] = ()
    """The failed data paths that are attributed to the node. See `current_path_faults`."""
    reboot: NodeReboot | None = None
    unresponsive_until_ns: int = 0
    """When the node last stopped being unresponsive, by returning or by being marked down, or when
    a confirmed outage last changed.
    """
    newer_state: NewerState | None = None
    """Set while the node is ahead of the managers."""
    discarded_position: StatePosition | None = None
    """The position of the last newer state that an admin has discarded."""
    state_changed_at_ns: int = 0
    """When the node was last marked down, or returned from being down."""
    is_mass_lost: bool = False
    """Whether the node was lost together with most other nodes; see `skep.domain.mass_loss`. It is
    cleared when pacing ends, or shortly after the node returns.
    """
    outages: tuple[NodeOutage, ...] = ()
    """The components that the node last reported as unavailable. See `current_outages`."""

    @property
    def paces_replacements(self) -> bool:
        """Whether the node's lost tasks are replaced gradually. A drain overrides that."""
        return self.is_mass_lost and self.availability is not Availability.DRAIN

    @property
    def is_ahead(self) -> bool:
        """Whether the node has acted on commits that the managers have lost. It takes no orders."""
        return self.newer_state is not None

    @property
    def is_responsive(self) -> bool:
        """Whether the node is in contact with the leader, and follows it."""
        return self.state is NodeState.READY and not self.is_unresponsive and not self.newer_state

    @property
    def is_rebooting(self) -> bool:
        """Whether the node has been ordered to reboot, and has not returned yet."""
        return self.reboot is not None and bool(self.reboot.boot_id)

    @property
    def status(self) -> str:
        """The node's state for display."""
        if self.is_rebooting:
            return "rebooting"
        if self.is_ahead and self.state is NodeState.READY:
            return "ahead"
        return "unresponsive" if self.is_unresponsive else self.state.value

    @property
    def current_path_faults(self) -> tuple[PathFault, ...]:
        """The node's path faults, unless it has stopped responding and they may be outdated."""
        return self.path_faults if self.path_faults and self.is_responsive else ()

    @property
    def current_outages(self) -> tuple[NodeOutage, ...]:
        """The outages that are more than brief, unless the node has stopped responding."""
        if not (self.outages and self.is_responsive):
            return ()
        return tuple(outage for outage in self.outages if outage.stage is not OutageStage.BRIEF)

    def is_working(self, component: str) -> bool:
        """Return whether a component has no outage, not even a brief one."""
        return all(outage.component != component for outage in self.outages)

    def find_outage(self, component: str) -> NodeOutage | None:
        """Return a component's entry in `current_outages`, or None."""
        return next((item for item in self.current_outages if item.component == component), None)

    @property
    def is_isolated(self) -> bool:
        """Whether the node is connected to the managers, but cut off from most other nodes."""
        return any(fault.is_isolated for fault in self.current_path_faults)

    @property
    def current_machine(self) -> Machine:
        """The machine that currently acts as the node, even if its agent reports no fingerprint."""
        boot_id = lookup(self.description.attributes, BOOT_ATTRIBUTE) or ""
        return self.machine or Machine(address=self.description.address, boot_id=boot_id)

    @property
    def peer_address(self) -> str:
        """The IP address at which other nodes connect to this node's daemons, or "" if none."""
        return (
            self.description.ip_address if self.description.mesh is None else self.ingress_address
        )

    @property
    def mesh_location(self) -> MeshLocation | None:
        """The node's location in a mesh. A manager's advertised address counts as public."""
        location, host = self.description.mesh, self.control_address.rpartition(":")[0]
        if location is None or not host or location.public_address(ipv6=host.startswith("[")):
            return location
        return replace(location, public_addresses=(host, *location.public_addresses))

    def is_own_machine(self, address: str, boot_id: str) -> bool:
        """Return whether a netproxy runs on the same machine as the node's agent."""
        if self.description.mesh is None:
            return address == self.description.address
        return bool(boot_id) and boot_id == self.current_machine.boot_id

    def is_duplicate_machine(self, address: str, boot_id: str) -> bool:
        """Return whether a netproxy runs on a recorded duplicate of the node."""
        if self.description.mesh is None or not boot_id:
            return self.is_duplicate_address(address)
        is_recorded = any(duplicate.machine.boot_id == boot_id for duplicate in self.duplicates)
        return is_recorded and not self.is_own_machine(address, boot_id)

    def is_duplicate_address(self, address: str) -> bool:
        """Return whether an IP address belongs only to a duplicate of the node.

        In a mesh, an address says nothing about a machine.
        """
        if self.description.mesh is not None:
            return False
        is_recorded = any(duplicate.machine.address == address for duplicate in self.duplicates)
        return is_recorded and address != self.current_machine.address


def share_engine(one: Node, other: Node) -> bool:
    """Return whether two nodes use the same Docker engine, as the nodes of a local cluster do."""
    attributes = one.description.attributes, other.description.attributes
    data_roots = {lookup(reported, ENGINE_DATA_ATTRIBUTE) for reported in attributes}
    return len(data_roots) == 1 and all(
        (value := lookup(attributes[0], name)) is not None and value == lookup(attributes[1], name)
        for name in (ENGINE_ATTRIBUTE, BOOT_ATTRIBUTE)
    )


def has_engine(node: Node, engine: str) -> bool:
    """Return whether a node may run tasks with this engine."""
    is_off = engine == PROCESS and lookup(node.labels, PROCESSES_LABEL) == "off"
    return engine in node.description.engines and not is_off
