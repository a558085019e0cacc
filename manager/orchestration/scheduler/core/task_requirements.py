"""What a task needs from a node. `requirements` derives it from the database."""

from __future__ import annotations

import typing
from collections.abc import Callable, Collection

from skep.domain.base import NodeId, ServiceId, Struct
from skep.domain.devices import DeviceNeeds
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Task
from skep.domain.spec.service import Protocol, ServiceSpec, TaskSpec
from skep.domain.storage import StorageKind

if typing.TYPE_CHECKING:
    from skep.manager.orchestration.scheduler.core.filters import Filter
    from skep.manager.orchestration.scheduler.core.load import NodeLoad

HostPort = tuple[int, Protocol] | tuple[int, Protocol, ServiceId]
"""The published number and protocol of a host-mode port.

A port that is being handed over also names its service, so that it does not exclude the successor.
"""


class VolumeUse(Struct, frozen=True):
    """A volume or bind mount that restricts where a task may run."""

    name: str
    """Volume name or host path, with templates expanded for the task's slot."""
    is_movable: bool = False
    kind: StorageKind = StorageKind.LOCAL
    is_common: bool = False
    """Whether it is a relative mount or other services use it, so all replicas follow its data."""
    is_read_only: bool = False
    name_on: Callable[[Node], str] | None = None
    """For a node-dependent source, returns the expanded name for a given node. In that case, `name`
    is the name that the slot has previously used, or else the template.
    """
    is_added: bool = False
    """Whether only a run mounts it, so that it must not be bound to the run's service."""


class StorageGroup(Struct, frozen=True):
    """Services in a stack that must be colocated, and the names of their local storage."""

    services: tuple[ServiceSpec, ...]
    volumes: tuple[str, ...]


class AffinityRules(typing.Protocol):
    """The affinity rules of a task's stack. See `affinity.binding` for the implementation."""

    def check(self, load: NodeLoad, requirements: TaskRequirements) -> Filter | None:
        """Return the filter of a rule that keeps a task off a node, or None."""

    def narrow(self, requirements: TaskRequirements, loads: Collection[NodeLoad]) -> AffinityRules:
        """Return the rules, restricted to the best of these nodes."""

    def list_targets(self, task: Task) -> Collection[ServiceId]:
        """Return the services that a task follows, directly or not, and that do not follow it."""

    def record(self, task: Task, node_id: NodeId) -> None:
        """Make later placements in the same pass aware of this one."""


class TaskRequirements(Struct, frozen=True):
    """A task and its scheduling requirements."""

    task: Task
    spec: TaskSpec
    host_ports: tuple[HostPort, ...] = ()
    awaits_port: bool = False
    """Whether a host-mode port has not been allocated yet."""
    is_encrypted: bool = False
    volumes: tuple[VolumeUse, ...] = ()
    nodes: frozenset[NodeId] | None = None
    """The nodes that the task's volumes allow, or its pinned node. None means any node."""
    pins: tuple[str, ...] = ()
    """An explanation for each volume that restricts the nodes."""
    data_nodes: tuple[frozenset[NodeId], ...] = ()
    """For each volume with node-local data, the nodes that have it. Empty for a lost volume."""
    group: StorageGroup | None = None
    mates: frozenset[str] = frozenset()
    """For a task with storage, the names of the services that share namespaces with its service."""
    inherits_data: bool = False
    """Whether the task may continue with another slot's data. A single replica's slot number can
    change, as when it is scaled to zero, or scaled up and down while it does not mount the data.
    """
    retains_volumes: bool = False
    """Becomes `Task.retains_volumes` when the task is placed."""
    retained: tuple[tuple[str, str], ...] = ()
    """Becomes `Task.volumes` when the task is placed."""
    path_nodes: frozenset[NodeId] | None = None
    """The nodes that have the task's host paths and devices. None means any node."""
    rarest_path: str = ""
    """The path that restricts `path_nodes` the most."""
    member_volumes: tuple[str, ...] = ()
    """For members that run one per node, the names of their local storage, with templates."""
    member_count: int = 0
    """The number of such members."""
    is_held: bool = False
    """Whether an operation keeps the task's slot stopped."""
    survives_drain: bool = False
    """Whether the task may run on a drained or paused node."""
    may_use_system_memory: bool = False
    """Whether the task is global, or reserves no more memory than a predecessor in its slot."""
    devices: DeviceNeeds | None = None
    """None if the task uses no devices."""
    members: tuple[TaskRequirements, ...] = ()
    """For the root of a group, the other members, without a slot or storage. The root's node keeps
    capacity for them while they have no task there.
    """
    companions: tuple[TaskRequirements, ...] = ()
    """The same members in the task's slot, with their storage. The node must suit them all."""
    owner: Task | None = None
    """For a bound task, its owner's task, if that still exists."""
    root: TaskRequirements | None = None
    """For an unplaced, bound task that declares node-local storage, the root of its instance."""
    owner_hold: str = ""
    """For a bound task, why an operation keeps its root without a node."""
    is_dependent: bool = False
    """Whether the service is a member of a group other than its root."""
    is_idle: bool = False
    """Whether this is a member that a user has stopped. It restricts the nodes, but needs no
    capacity.
    """
    affinity: AffinityRules | None = None
    """Set if the task chooses a node, and an affinity rule is declared by or names its service."""

    @property
    def depends_on_storage(self) -> bool:
        """Whether volumes or host paths may restrict the task's nodes."""
        return bool(self.volumes) or self.path_nodes is not None or self.root is not None

    @property
    def preferences(self) -> tuple[str, ...]:
        """The labels to spread over. Those of a group's root come first."""
        own = self.spec.placement.preferences
        if not self.members:
            return own
        others = (label for member in self.members for label in member.preferences)
        return tuple(dict.fromkeys((*own, *others)))
