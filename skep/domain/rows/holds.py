"""What a backup, restore or move records on the volumes and services that it affects."""

from __future__ import annotations

from skep.domain.base import NodeId, ServiceId, Struct


class ServiceHold(Struct, frozen=True, kw_only=True):
    """Keeps slots of a service stopped during an operation. Their next tasks remain pending."""

    operation_id: str
    reason: str
    """For example, "volume shop_data is being restored"."""
    slots: tuple[int, ...] = ()
    """The affected slots. Empty means all."""
    changed_at_ns: int = 0
    """When the hold was placed or released."""
    is_released: bool = False
    """Whether the slots are only waiting for the service's dependencies to start."""
    is_ordered: bool = True
    """Whether the slots stop and start in the stack's dependency order."""
    ignores_budget: bool = False
    node_id: NodeId | None = None
    """If set, the hold belongs to this node, which is ahead of the managers, rather than to an
    operation. The slots' tasks then keep running.
    """
    is_restore: bool = False
    """Whether the hold belongs to a restore. A cluster that needs one may be broken, so the stops
    wait neither for unready members nor for safe-to-stop checks.
    """

    def covers(self, slot: int) -> bool:
        """Return whether the hold applies to a slot."""
        return not self.slots or slot in self.slots


class VolumeLock(Struct, frozen=True, kw_only=True):
    """Reserves a volume for one operation."""

    operation_id: str
    activity: str
    """A past participle, such as "restored"."""
    is_held: bool = False
    """Whether new tasks are kept off the volume."""
    held_nodes: tuple[NodeId, ...] = ()
    """The nodes with the copies that are held. Empty means all."""
    released_services: tuple[ServiceId, ...] = ()
    """The services that may use the volume although it is held."""

    def excludes(self, service_id: ServiceId, node_id: NodeId | None) -> bool:
        """Return whether a service may not use the copy on a node or, for None, any copy."""
        is_covered = not self.held_nodes or node_id in self.held_nodes
        return self.is_held and is_covered and service_id not in self.released_services
