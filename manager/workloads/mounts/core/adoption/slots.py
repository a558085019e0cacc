"""Assigns the slots of a service to the existing copies of its volumes.

A slot needs one node that has all of its data. A copy with files must either get a slot or be
excluded by a constraint, because only the user can tell which of several copies is current.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property

from skep.domain.base import NodeId
from skep.domain.colocation import colocated_with, is_spread, list_mates, placed_with
from skep.domain.rows.copies import LocalCopy
from skep.domain.rows.ledger import Location
from skep.domain.rows.nodes import Availability
from skep.domain.rows.objects import Volume
from skep.domain.spec.service import ServiceSpec
from skep.domain.storage import StorageKind, is_single_replica, storage_of, writable_storage_of
from skep.manager.database.store.core.tables import View
from skep.manager.workloads.mounts.core.adoption.claims import Claim, list_slots
from skep.manager.workloads.mounts.core.adoption.inventory import Copies, Inventory, has_data
from skep.manager.workloads.mounts.core.path_survey import eligible_nodes


class Conflict(Exception):
    """The service cannot use the existing copies. The message says how to proceed."""


@dataclass(frozen=True)
class Assignment:
    """A copy that a service adopts."""

    node_id: NodeId
    copy: LocalCopy
    slot: int | None
    """None for a movable volume, which does not pin a slot."""


@dataclass(frozen=True)
class _Offer:
    """The copies that are available for one claim."""

    claim: Claim
    copies: Copies
    preferred: frozenset[NodeId]
    """The eligible nodes among them. If any copy has files, empty copies are left out."""
    is_required: bool
    """Whether a slot must not start without one of the copies."""
    placed_slots: frozenset[int]
    """The slots that already have their data."""


class SlotAssigner:
    """Decides for one service. `stack` has the specs that it is deployed with."""

    def __init__(
        self, view: View, inventory: Inventory, spec: ServiceSpec, stack: Sequence[ServiceSpec]
    ) -> None:
        self._view = view
        self._inventory = inventory
        self._spec = spec
        self._stack = stack
        self._engine = spec.task.engine
        self.incomplete: list[LocalCopy] = []
        """A copy of each volume for which some replicas have none, and so start empty."""

    def assign(self, claims: Sequence[Claim], external: Collection[str]) -> list[Assignment]:
        """Return the copies that the service adopts.

        Raises:
            Conflict: The choice is ambiguous, or the service could not run where its data is.
        """
        assignments, offers = list[Assignment](), []
        for claim in claims:
            copies = self._inventory.find_available(claim, self._engine)
            if not copies:
                continue
            if not self._spec.mode.is_counted or claim.storage.mount.is_movable:
                assignments += self._take_each(claim, copies)
            elif offer := self._build_offer(claim, copies, claim.storage.name in external):
                offers.append(offer)
        pinned = list(self._assign_slots(offers)) if offers else []
        for offer in offers:
            self._check_unambiguous(offer, pinned)
        return assignments + pinned

    @cached_property
    def _peers(self) -> list[ServiceSpec]:
        nodes = tuple(self._inventory.nodes.values())
        peers = colocated_with(self._spec, self._stack, nodes)
        return peers if peers and eligible_nodes(nodes, (self._spec, *peers)) else []

    @cached_property
    def _eligible(self) -> frozenset[NodeId]:
        nodes = tuple(self._inventory.nodes.values())
        others = placed_with(self._spec, self._stack, nodes) if self._peers else self._mates
        return eligible_nodes(nodes, (self._spec, *others))

    @cached_property
    def _mates(self) -> list[ServiceSpec]:
        return list_mates(self._spec, self._stack)

    def _take_each(self, claim: Claim, copies: Copies) -> Iterator[Assignment]:
        """Adopt every copy of storage that is separate on each node by design."""
        slot = None if self._spec.mode.is_counted else 0
        taken = {
            place.node_id
            for row in self._inventory.list_rows(claim)
            for place in (*self._inventory.list_places(row, self._engine), *row.ledger.former)
            if place.service_name == self._spec.name
        }
        for node_id in sorted(self._eligible & copies.keys() - taken):
            yield Assignment(node_id, copies[node_id], slot)

    def _build_offer(self, claim: Claim, copies: Copies, is_external: bool) -> _Offer | None:
        """Return what a claim can adopt, or None if its slots follow the data that is recorded."""
        rows = self._inventory.list_rows(claim)
        places = [at for row in rows for at in self._inventory.list_slot_places(row, self._engine)]
        own = frozenset(place.slot for place in places if place.service_name == self._spec.name)
        count = len(list_slots(self._spec)) if claim.slot is None else 1
        if own and (len(own) >= count or self._is_together(claim)):
            return None
        if not own and self._expand(place.node_id for place in places) & self._eligible:
            return None
        filled = {node_id for node_id, copy in copies.items() if has_data(copy)}
        is_required = not places and (bool(filled) or is_external)
        preferred = frozenset(filled or copies.keys()) & self._eligible
        if is_required and not preferred:
            raise Conflict(self._describe_exclusion({id_: copies[id_] for id_ in filled or copies}))
        return _Offer(claim, copies, preferred, is_required, own)

    def _is_together(self, claim: Claim) -> bool:
        """Return whether all replicas must see the same copy."""
        is_relative = claim.storage.mount.project is not None and not is_spread(
            self._spec, self._stack
        )
        return bool(self._peers) or is_relative

    def _assign_slots(self, offers: Sequence[_Offer]) -> Iterator[Assignment]:
        used = Counter[NodeId]()
        is_together = any(self._is_together(offer.claim) for offer in offers)
        spreads = is_spread(self._spec, self._stack) or self._spec.has_members
        for slot in list_slots(self._spec):
            mine = [
                o for o in offers if o.claim.slot in (None, slot) and slot not in o.placed_slots
            ]
            nodes = self._narrow(slot, mine, frozenset(used) if is_together else frozenset())
            if not nodes:
                continue
            node_id = min(nodes, key=lambda id_: (used[id_], *self._rank(id_)))
            required = [offer for offer in mine if offer.is_required]
            is_separate = any(offer.claim.slot is not None for offer in mine)
            if used[node_id] and not is_separate and (spreads or not required):
                if slot < list_slots(self._spec).start + self._spec.replicas:
                    self.incomplete += (offer.copies[node_id] for offer in required)
                continue
            used[node_id] += 1
            for offer in mine:
                if node_id in offer.copies:
                    yield Assignment(node_id, offer.copies[node_id], slot)

    def _rank(self, node_id: NodeId) -> tuple[bool, str]:
        node = self._inventory.nodes[node_id]
        return node.availability is not Availability.ACTIVE or not node.is_responsive, node.name

    def _narrow(
        self, slot: int, offers: Sequence[_Offer], home: frozenset[NodeId]
    ) -> frozenset[NodeId]:
        """Return the nodes that suit a slot's offers, or none if it adopts nothing."""
        if not offers:
            return frozenset()
        required = [(o.copies[min(o.preferred)].name, o.preferred) for o in offers if o.is_required]
        needs = [*required, *self._list_pins(slot)]
        nodes = (home or self._eligible).intersection(*(allowed for _, allowed in needs))
        if required and not nodes:
            raise Conflict(self._describe_split(needs))
        has_match = bool(required)
        for offer in offers:
            if not offer.is_required and nodes & offer.preferred:
                nodes, has_match = nodes & offer.preferred, True
        return nodes if has_match else frozenset()

    def _list_pins(self, slot: int) -> Iterator[tuple[str, frozenset[NodeId]]]:
        """Yield the recorded data that a slot has to stay with, and the nodes that have it."""
        for name, slots, nodes in self._recorded:
            if slots is None or slot in slots:
                yield name, nodes

    @cached_property
    def _recorded(self) -> list[tuple[str, frozenset[int] | None, frozenset[NodeId]]]:
        """The name, the slots (None for all) and the nodes of the data that pins the service."""
        spec, pins = self._spec, list[tuple[str, frozenset[int] | None, frozenset[NodeId]]]()
        local = [item for item in storage_of(spec) if item.is_local and item.name]
        own = [item for item in local if item.is_writable or item.kind is not StorageKind.BIND]
        peers = {peer.name for peer in self._peers}
        of_peers = {item.name for peer in self._peers for item in storage_of(peer) if item.is_local}
        for row in self._view.all(Volume):
            places = [
                p for p in self._inventory.list_slot_places(row, self._engine) if not p.is_network
            ]
            if not places:
                continue
            pins += self._list_mate_pins(row, places)
            is_mounted = any(item.may_be(row.name) for item in own)
            mine = [place for place in places if place.service_name == spec.name]
            if mine and (is_mounted or row.anonymous is not None):
                for place in mine:
                    slots = None if is_single_replica(spec) else frozenset((place.slot,))
                    pins.append((row.name, slots, self._expand((place.node_id,))))
                continue
            # A new slot follows the other users of a volume, unless its constraints exclude them.
            is_followed = any(item.name == row.name for item in own) and not row.is_bind
            is_of_peer = row.name in of_peers or row.anonymous is not None
            followed = (
                p for p in places if is_followed or (is_of_peer and p.service_name in peers)
            )
            if nodes := self._expand(place.node_id for place in followed) & self._eligible:
                pins.append((row.name, None, nodes))
        return pins

    def _list_mate_pins(
        self, row: Volume, places: Sequence[Location]
    ) -> Iterator[tuple[str, frozenset[int] | None, frozenset[NodeId]]]:
        """Yield the pins of a volume that other members of the service's group keep using."""
        for mate in self._mates:
            data = (item for item in writable_storage_of(mate) if item.is_local)
            if row.anonymous is not None or any(item.may_be(row.name) for item in data):
                for place in (place for place in places if place.service_name == mate.name):
                    slots = None if is_single_replica(mate) else frozenset((place.slot,))
                    yield row.name, slots, self._expand((place.node_id,))

    def _expand(self, node_ids: Iterator[NodeId] | Collection[NodeId]) -> frozenset[NodeId]:
        return frozenset(self._inventory.with_shared_engines(node_ids, self._engine))

    def _check_unambiguous(self, offer: _Offer, assignments: Sequence[Assignment]) -> None:
        """Raise Conflict if a copy with files that the service could have used is left over."""
        filled = [
            id_ for id_ in offer.preferred if offer.is_required and has_data(offer.copies[id_])
        ]
        taken = (
            item.node_id for item in assignments if offer.copies.get(item.node_id) == item.copy
        )
        if not set(filled) - self._expand(taken):
            return
        first, *others = self._inventory.list_distinct(filled, self._engine)
        hostname = self._inventory.nodes[first].description.hostname
        raise Conflict(
            f"volume {offer.copies[first].name} exists on "
            f"{self._inventory.name_nodes((first, *others))}, and the copies may differ; to choose "
            f"one, add a placement constraint such as 'node.hostname == {hostname}'. The other "
            "copies are not changed"
        )

    def _describe_exclusion(self, copies: Copies) -> str:
        nodes = self._inventory.name_nodes(self._inventory.list_distinct(copies, self._engine))
        shared = "namespaces" if self._mates else "storage"
        who = f"it and the services that share its {shared}" if self._peers or self._mates else "it"
        return (
            f"volume {copies[min(copies)].name} exists only on {nodes}, where {who} cannot run; "
            "change the placement constraints to allow that, and use 'skep volume move' later. To "
            "start without the data, use another volume name"
        )

    def _describe_split(self, needs: Sequence[tuple[str, frozenset[NodeId]]]) -> str:
        places = (f"{name} is on {self._inventory.name_nodes(nodes)}" for name, nodes in needs)
        shared = "storage or namespaces" if self._mates else "storage"
        return (
            f"no node has all the data of the service and the services that share its {shared} "
            f"({'; '.join(dict.fromkeys(places))}); to bring a volume to the other data, run "
            "'skep volume create VOLUME' and 'skep volume move VOLUME NODE'"
        )
