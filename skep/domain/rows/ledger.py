"""The ledger of a volume: its copies, and the slots that are bound to each of them.

A loss changes the condition of a copy, and never removes the binding of a slot that needs the data.
Only `skep.manager.orchestration.ledger` changes a ledger. Everything else uses the queries of
`Ledger`, and must choose the right one: a guard asks whose data it is (`bound`), and only work
that needs the files now asks where they can be used (`usable`).
"""

from __future__ import annotations

import enum

from skep.domain.base import NodeId, Struct
from skep.domain.rows.copies import CopyWriter, ExpectedCopy, Handover, RetainedCopy

NO_NODE = NodeId("")


class CopyRole(enum.Enum):
    """What a copy is to its volume."""

    CURRENT = "current"
    """The data of the slots that are bound to it."""
    FORMER = "former"
    """Files of slots that do not follow their data. They are deleted with the volume."""
    UNKNOWN = "unknown"
    """Files under the volume's name that nothing explains. They keep tasks off their node."""
    CANDIDATE = "candidate"
    """Files that are listed only because they may take the place of a lost copy."""
    PARTIAL = "partial"
    """The files of an interrupted import or restore. No task can use the volume."""
    ABANDONED = "abandoned"
    """A lost copy in place of which a user has chosen an empty volume. Only its ID is known."""


class CopyCondition(enum.Enum):
    """How a node's disk compares with the record of a copy."""

    UNCONFIRMED = "unconfirmed"
    """The files may not exist, for example because no task has created them yet."""
    PRESENT = "present"
    DIVERGED = "diverged"
    """A task has been writing to another directory than the one that the engine now uses."""
    MISSING = "missing"
    """The node no longer has the copy, as after a prune or while a disk is not mounted."""
    REPLACED = "replaced"
    """The node has another copy under the same name, or a host path has lost a mount point."""
    OUTDATED = "outdated"
    """The node has an earlier state of the copy, as after a revert to a snapshot."""
    MOVED = "moved"
    """The copy was the source of a move that reverted managers do not know."""
    NODE_GONE = "node_gone"
    """The node was removed or given up, or the cluster was restored."""


_CONFIRMED = (CopyCondition.PRESENT, CopyCondition.DIVERGED)
_NOT_LOST = (*_CONFIRMED, CopyCondition.UNCONFIRMED)


class CopyDecision(enum.Enum):
    """What an administrator has decided about a diverged copy."""

    NONE = "none"
    STOP = "stop"
    """Its tasks may stop, so that the live files can be copied. No task starts yet."""
    ACCEPT = "accept"
    """Tasks may start with the files that are in the new directory."""


class Binding(Struct, frozen=True, kw_only=True):
    """A slot that has its data in a copy."""

    service_name: str
    """Empty for a volume that was adopted before any service used it."""
    slot: int
    is_read_only: bool = False
    """Whether the slot has only mounted the copy read-only. If so, the copy may be empty."""
    is_network: bool = False
    """For a bind mount, whether the path is on a network file system. If so, the slot may move to
    any node that has a network mount at that path.
    """


class CopyEvidence(Struct, frozen=True, kw_only=True):
    """The fields of `LocalCopy` that show whether files can take the place of a lost copy."""

    foreign_user: str = ""
    last_writer: CopyWriter | None = None
    backup_ids: tuple[str, ...] = ()
    starts: int | None = None


class SurvivorPolicy(Struct, frozen=True, kw_only=True):
    """How a restored cluster judges the files that turn up for a lost copy."""

    saved_at_ns: int = 0
    """The time of the restored database."""
    old_copy_nodes: tuple[str, ...] = ()
    """The names of the nodes that were known to have outdated copies."""
    is_automatic: bool = False
    """Whether the slots continue by themselves if the copy turns up."""
    prefers_backup: bool = False
    """Whether a user has asked for the data of an earlier time."""


class Copy(Struct, frozen=True, kw_only=True):
    """The files under a volume's name in one engine of one node.

    Shared storage has a current copy only while it is lost, without a node or bindings.
    """

    role: CopyRole
    condition: CopyCondition
    node_id: NodeId = NO_NODE
    """Empty if the node is gone."""
    node_name: str = ""
    """Set while the copy is lost."""
    engine: str = ""
    """Empty if it is not known yet."""
    bindings: tuple[Binding, ...] = ()
    """The slots that use a current copy, or that last used a former one."""
    moved_to: str = ""
    """For a moved copy, the name of the target."""
    id: str = ""
    """The ID on the node's disk. Empty until the node has reported one."""
    is_adopted: bool = False
    """Whether the files existed before Skep used them."""
    starts: int = 0
    """The highest `LocalCopy.starts` that has been stored."""
    handover: Handover | None = None
    """The latest handover that does not keep slots from using the copy, because the managers know
    its outcome or a user has chosen the copy since. If no slot uses it, `LocalCopy.handover`.
    """
    directory: str = ""
    """For a diverged copy, `LocalCopy.directory`."""
    live_directory: str = ""
    """For a diverged copy, `LocalCopy.live_directory`."""
    is_live_empty: bool = False
    """For a diverged copy, `LocalCopy.is_live_empty`."""
    decision: CopyDecision = CopyDecision.NONE
    evidence: CopyEvidence | None = None
    """Set if the files may take the place of a copy whose node is gone."""
    policy: SurvivorPolicy = SurvivorPolicy()

    @property
    def is_confirmed(self) -> bool:
        """Whether the node is expected to have the files."""
        return self.condition in _CONFIRMED

    @property
    def is_usable(self) -> bool:
        """Whether slots are bound to the copy, and can be placed on its node."""
        return self.role is CopyRole.CURRENT and self.condition in _NOT_LOST

    @property
    def is_lost(self) -> bool:
        """Whether the copy's slots wait until it returns, or a user chooses other data."""
        return self.condition not in _NOT_LOST

    @property
    def is_reported_lost(self) -> bool:
        """Whether the copy is lost although its node is still in the cluster."""
        return self.is_lost and self.condition is not CopyCondition.NODE_GONE

    @property
    def is_stale(self) -> bool:
        """Whether the node still has the copy, but without its latest writes."""
        return self.condition in (CopyCondition.OUTDATED, CopyCondition.MOVED)

    @property
    def is_undecided(self) -> bool:
        """Whether the copy has diverged, and its new directory has not been accepted."""
        return self.condition is CopyCondition.DIVERGED and self.decision is not CopyDecision.ACCEPT

    @property
    def owner(self) -> Binding:
        """The first binding, or one without a service if there is none."""
        return self.bindings[0] if self.bindings else Binding(service_name="", slot=0)

    @property
    def locations(self) -> list[Location]:
        """The bindings, each together with this copy."""
        return [
            Location(at.service_name, at.slot, at.is_read_only, at.is_network, self.node_id, self)
            for at in self.bindings
        ]

    def is_on(self, node_id: NodeId | None, engine: str = "") -> bool:
        """Return whether the copy is in a node's engine. An empty engine matches any engine."""
        return self.node_id == node_id and (not engine or self.engine in ("", engine))

    def as_expected(self, name: str) -> ExpectedCopy:
        """Return what the node must find on its disk under a volume's name."""
        return ExpectedCopy(
            name=name,
            id=self.id,
            accepted_directory=self.directory if self.decision is CopyDecision.ACCEPT else "",
            starts=self.starts,
            handover=self.handover,
        )


class Location(Struct, frozen=True):
    """A `Binding` together with its copy. It is the result of a query, and is never stored."""

    service_name: str
    slot: int
    is_read_only: bool
    is_network: bool
    node_id: NodeId
    copy: Copy


class Ledger(Struct, frozen=True, kw_only=True):
    """Where a volume's data is, whose it is, and what has happened to it."""

    copies: tuple[Copy, ...] = ()
    """Of the current copies, the one that most recently got a binding is last."""
    retained: tuple[RetainedCopy, ...] = ()
    """Earlier data, to which no slot is bound."""

    # Whose data is it? These results are the same in every condition.

    @property
    def current(self) -> list[Copy]:
        """The copies that are the volume's data, including lost copies."""
        return [copy for copy in self.copies if copy.role is CopyRole.CURRENT]

    @property
    def bound(self) -> list[Location]:
        """The slots that have data in the volume, including those that have lost it."""
        return [at for copy in self.current for at in copy.locations]

    @property
    def services(self) -> set[str]:
        """The names of the services in `bound`."""
        return {at.service_name for copy in self.current for at in copy.bindings}

    @property
    def former(self) -> list[Location]:
        """The slots that have left files behind on a node."""
        return [at for copy in self.copies if copy.role is CopyRole.FORMER for at in copy.locations]

    def was_current(self, copy: Copy) -> bool:
        """Return whether files that a node has found are a lost or abandoned copy."""
        earlier = (old for old in self.copies if old.is_lost or old.role is CopyRole.ABANDONED)
        return bool(copy.id) and any(old.id == copy.id for old in earlier)

    # Where may a slot start, or a job use the files?

    @property
    def usable(self) -> list[Location]:
        """The slots whose copy is not lost."""
        return [at for copy in self.copies if copy.is_usable for at in copy.locations]

    def is_usable_on(self, node_id: NodeId | None) -> bool:
        """Return whether a slot has a copy on a node that is not lost."""
        return any(copy.node_id == node_id and copy.is_usable for copy in self.copies)

    def confirmed_on(self, node_id: NodeId | None, engine: str = "") -> Copy | None:
        """Return the copy that a task or job must find on a node, if there is one."""
        return next((c for c in self.held_on(node_id, engine) if c.is_confirmed), None)

    # What keeps slots from starting?

    @property
    def losses(self) -> list[Copy]:
        """The lost copies."""
        return [copy for copy in self.copies if copy.is_lost]

    @property
    def waiting(self) -> list[Location]:
        """The slots whose copy is lost."""
        return [at for copy in self.losses for at in copy.locations]

    def lost_on(self, node_name: str) -> list[Copy]:
        """Return the copies that were lost on or with a node. They are recovered together."""
        return [copy for copy in self.losses if copy.node_name == node_name]

    @property
    def is_lost_entirely(self) -> bool:
        """Whether the volume is shared storage that awaits its recovery."""
        return bool(self.lost_on(""))

    @property
    def diverged(self) -> list[Copy]:
        """The diverged copies that await a decision."""
        return [copy for copy in self.copies if copy.is_undecided]

    @property
    def partial(self) -> list[Copy]:
        """The files of interrupted imports and restores."""
        return [copy for copy in self.copies if copy.role is CopyRole.PARTIAL]

    @property
    def partial_nodes(self) -> list[NodeId]:
        """The nodes on which an import or restore was interrupted."""
        return [copy.node_id for copy in self.partial]

    @property
    def has_obstacles(self) -> bool:
        """Whether anything in the ledger may keep a slot off a node."""
        is_clear = all(copy.is_usable or copy.role is CopyRole.FORMER for copy in self.copies)
        return not is_clear or bool(self.retained and self.old_copies)

    # Where may files exist?

    @property
    def nodes(self) -> set[NodeId]:
        """The nodes that have, or should have, a copy in any role."""
        return {copy.node_id for copy in self.copies} - {NO_NODE}

    @property
    def held(self) -> list[Copy]:
        """The usable and the former copies, which are deleted with the volume."""
        return [copy for copy in self.copies if copy.is_usable or copy.role is CopyRole.FORMER]

    def held_on(self, node_id: NodeId | None, engine: str = "") -> list[Copy]:
        """Return the copies in `held` on a node. Each engine has at most one."""
        local = (c for c in self.copies if c.is_on(node_id, engine))
        return [copy for copy in local if copy.is_usable or copy.role is CopyRole.FORMER]

    @property
    def unknown(self) -> list[Copy]:
        """The files that nodes have under the volume's name, and that are not its data."""
        return [copy for copy in self.copies if copy.role is CopyRole.UNKNOWN and copy.is_confirmed]

    def unknown_on(self, node_id: NodeId, engine: str = "") -> Copy | None:
        """Return a node's unknown copy, if it has one."""
        return next((copy for copy in self.unknown if copy.is_on(node_id, engine)), None)

    def awaits_report(self, node_id: NodeId, engine: str = "") -> bool:
        """Return whether a node may have an unknown copy, because it missed a deploy's probe."""
        unknown = (copy for copy in self.copies if copy.role is CopyRole.UNKNOWN)
        return any(copy.is_on(node_id, engine) and not copy.is_confirmed for copy in unknown)

    @property
    def survivors(self) -> list[Copy]:
        """The files that may take the place of a copy whose node is gone."""
        return [copy for copy in self.copies if copy.evidence is not None]

    @property
    def old_copies(self) -> list[RetainedCopy]:
        """The retained copies that are still under the volume's name on their nodes."""
        return [copy for copy in self.retained if copy.is_available and not copy.id]

    def old_copy_on(self, node_id: NodeId) -> RetainedCopy | None:
        """Return a node's old copy, unless slots are bound to those files."""
        copy = next((copy for copy in self.old_copies if copy.node_id == node_id), None)
        return None if copy and self.is_usable_on(node_id) else copy
