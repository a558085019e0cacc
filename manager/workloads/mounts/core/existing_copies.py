"""Matches the slots of services with the copies of their volumes that nodes already have.

A slot needs one node that has all of its data. A copy with files must either get a slot or be
excluded by a constraint, because only the user can tell which of several copies is current. This
module writes nothing; `adoption` records the result.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property

from skep.domain.base import NodeId, ServiceId, Struct, TaskId, replace
from skep.domain.colocation import colocated_with, is_spread, list_mates, placed_with
from skep.domain.members import SLOT
from skep.domain.messages.control import (
    CreateServiceRequest,
    DeployStackRequest,
    UpdateServiceRequest,
)
from skep.domain.messages.files import CreateVolumeRequest
from skep.domain.messages.paths import PATHS_LIMIT
from skep.domain.messages.restores import RecoverVolumeRequest
from skep.domain.options.items import VOLUME_NAME
from skep.domain.project import volume_name
from skep.domain.rows.copies import LocalCopy
from skep.domain.rows.ledger import Location
from skep.domain.rows.nodes import Availability, Node
from skep.domain.rows.objects import Service, Task, Volume
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import ServiceSpec
from skep.domain.spec.stacklabel import labeled_stack
from skep.domain.spec.storage import LOCAL
from skep.domain.storage import (
    Storage,
    StorageKind,
    is_directory_volume,
    is_single_replica,
    list_pinning_storage,
    storage_of,
    writable_storage_of,
)
from skep.domain.volumes import slot_name_of
from skep.explain.text import join_names
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.dispatcher.core.nodes import nodes_sharing_engine
from skep.manager.orchestration.services.revisions import stack_name
from skep.manager.workloads.mounts.core.path_survey import PathSurvey, eligible_nodes, is_given_up
from skep.manager.workloads.resources.core.find import find_volume_or_service

Copies = Mapping[NodeId, LocalCopy]
"""The copies of a volume in one engine, by node."""


@dataclass(frozen=True)
class Claim:
    """A local volume that a service mounts."""

    storage: Storage
    name: str = ""
    """Empty if the name depends on the node."""
    slot: int | None = None
    """The only slot that uses the name, or None if all slots do."""
    names_by_node: Mapping[NodeId, str] = field(default_factory=dict)

    @property
    def names(self) -> tuple[str, ...]:
        """The names that the volume may have."""
        return (self.name,) if self.name else tuple(dict.fromkeys(self.names_by_node.values()))

    def name_on(self, node_id: NodeId) -> str:
        """Return the name that the volume has on a node."""
        return self.name or self.names_by_node.get(node_id, "")


def _list_slots(spec: ServiceSpec) -> range:
    """Return the slots that a counted service can reach. A stopped service has its first slot."""
    count = spec.replicas if spec.autoscale is None else spec.autoscale.max_replicas
    first = 0 if spec.mode.is_job else 1
    return range(first, first + min(max(count, 1), PATHS_LIMIT))


def list_claims(view: View, spec: ServiceSpec, stack: str) -> Iterator[Claim]:
    """Yield the volumes in which a service stores its files on the nodes' disks."""
    for storage in storage_of(spec):
        if storage.kind is not StorageKind.LOCAL or not is_directory_volume(storage.mount):
            continue
        if "{{" in storage.name:
            yield from itertools.islice(_expand(view, spec, stack, storage), PATHS_LIMIT)
        elif VOLUME_NAME.fullmatch(storage.name):
            yield Claim(storage, storage.name)


def _expand(view: View, spec: ServiceSpec, stack: str, storage: Storage) -> Iterator[Claim]:
    """Yield the claims of a volume with a templated name."""
    service = view.named(Service, spec.name)
    service_id = ServiceId("new") if service is None else service.id
    task = Task(id=TaskId(""), service_id=service_id, service_name=spec.name, revision=0, slot=0)

    def expand(slot: int, node: Node | None = None) -> str:
        pinned_node_id = None if spec.mode.is_counted or node is None else node.id
        in_slot = replace(task, slot=slot, pinned_node_id=pinned_node_id)
        return slot_name_of(storage.mount, spec, in_slot, stack, node)

    is_per_slot = spec.mode.is_counted and ".Task.Slot" in storage.name
    is_per_node = ".Node." in storage.name or not spec.mode.is_counted
    nodes = [node for node in view.all(Node) if node.runs_tasks] if is_per_node else []
    slots = _list_slots(spec)[: max(PATHS_LIMIT // max(len(nodes), 1), 1) if is_per_slot else 1]
    for slot in slots:
        names = {node.id: name for node in nodes if (name := expand(slot, node))}
        claim = Claim(storage, "" if is_per_node else expand(slot), names_by_node=names)
        if claim.names:
            yield Claim(storage, claim.name, slot if is_per_slot else None, names)


def list_unsplit_names(spec: ServiceSpec, stack: str) -> Iterator[str]:
    """Yield the names that the separate volumes of members would have without `x-members`."""
    for storage in writable_storage_of(spec) if spec.has_members else ():
        name = storage.name.removesuffix(f"-{SLOT}")
        if name != storage.name and name.startswith(f"{stack}_") and VOLUME_NAME.fullmatch(name):
            yield name


def name_in_compose(name: str, stack: str) -> str:
    """Return the name that Compose gives a stack's volume. Its project names are lowercase."""
    return stack.lower() + name.removeprefix(stack) if name.startswith(f"{stack}_") else name


def is_running_with(view: View, service: Service | None, claim: Claim) -> bool:
    """Return whether a service already mounts a volume, and has a running task."""
    if service is None or all(item.name != claim.storage.name for item in storage_of(service.spec)):
        return False
    tasks = view.tasks_of_service(service.id)
    return any(task.is_wanted and task.status.state is TaskState.RUNNING for task in tasks)


def volumes_to_probe(view: View, request: Struct) -> tuple[str, ...]:
    """Return the names of the volumes that a request may start to use.

    Raises:
        CallError: The request refers to a volume that does not exist.
    """
    names: Iterable[str] = ()
    match request:
        case CreateVolumeRequest() if request.driver in ("", LOCAL) and not request.driver_options:
            names = filter(VOLUME_NAME.fullmatch, (request.name,))
        case RecoverVolumeRequest() if request.node:
            row = find_volume_or_service(view, request.ref)
            names = (row.name,) if isinstance(row, Volume) and row.ledger.unknown else ()
        case DeployStackRequest(spec=spec):
            relative = (volume_name(spec.name, local.path) for local in spec.local_paths)
            names = itertools.chain(
                _list_names(view, spec.services, spec.name),
                (name for name in relative if _is_unsettled(view.named(Volume, name))),
            )
        case CreateServiceRequest() | UpdateServiceRequest():
            stack = request.stack or stack_name(view, view.named(Service, request.spec.name))
            names = _list_names(view, (request.spec,), stack or labeled_stack(request.spec.labels))
    selected: dict[str, None] = {}
    for name in names:
        selected[name] = None
        if len(selected) == PATHS_LIMIT:
            break
    return tuple(selected)


def _list_names(view: View, specs: Sequence[ServiceSpec], stack: str) -> Iterator[str]:
    """Yield the names to probe for. Those of later slots come last, in case there are too many."""
    later: list[str] = []
    for spec in specs:
        service = view.named(Service, spec.name)
        if service is None or not service.spec.has_members:
            yield from list_unsplit_names(spec, stack)
        for claim in list_claims(view, spec, stack):
            is_new = any(_is_unsettled(view.named(Volume, name)) for name in claim.names)
            if not is_new and is_running_with(view, service, claim):
                continue
            if claim.name and (claim.slot or 0) <= 1:
                yield from (claim.name, name_in_compose(claim.name, stack))
            elif len(later) < PATHS_LIMIT:
                later += claim.names
    yield from later


def _is_unsettled(volume: Volume | None) -> bool:
    """Return whether a volume has no data yet, or has an unknown copy."""
    return volume is None or not volume.ledger.current or bool(volume.ledger.unknown)


def has_data(copy: LocalCopy) -> bool:
    """Return whether a copy has files on its node, or a container may be writing to it."""
    return not (copy.is_empty or copy.is_remote) or bool(copy.foreign_user)


class Inventory:
    """The copies of the probed volumes. It reflects the writes that are made to `view`."""

    def __init__(self, view: View, survey: PathSurvey) -> None:
        self._view = view
        self._survey = survey
        self._reported: dict[tuple[str, str], dict[NodeId, LocalCopy]] = {}
        self._sharing: dict[tuple[NodeId, str], frozenset[NodeId]] = {}
        for (node_id, engine), copies in survey.volumes.items():
            for copy in copies if node_id in self.nodes else ():
                self._reported.setdefault((copy.name, engine), {})[node_id] = copy

    @cached_property
    def nodes(self) -> dict[NodeId, Node]:
        """The cluster's nodes by ID."""
        return {node.id: node for node in self._view.all(Node)}

    def find(self, name: str, engine: str) -> Copies:
        """Return the copies of a volume, except those that await deletion.

        For a node that did not respond, this relies on its latest report.
        """
        copies = dict(self._reported.get((name, engine), {}))
        row = self._view.named(Volume, name)
        records = () if row is None else (*row.ledger.held, *row.ledger.unknown)
        for record in (copy for copy in records if copy.is_confirmed):
            is_silent = (record.node_id, engine) not in self._survey.volumes
            if record.engine == engine and is_silent and record.node_id in self.nodes:
                copies[record.node_id] = LocalCopy(
                    name=name, engine=engine, id=record.id, handover=record.handover
                )
        return {
            node_id: copy
            for node_id, copy in copies.items()
            if all(removed.name != name for removed in self.nodes[node_id].removed_volumes)
        }

    def find_unknown(self, name: str, engine: str) -> Copies:
        """Return the copies that the record does not explain.

        An empty volume that Skep has created, for example to prepare a move, does not count.
        """
        copies, row = self.find(name, engine), self._view.named(Volume, name)
        known: list[NodeId] = []
        if copies and row is not None:
            known += (place.node_id for place in self.list_places(row, engine))
            known += (place.node_id for place in row.ledger.former)
            known += (old.node_id for old in row.ledger.old_copies)
            known += (copy.node_id for copy in row.ledger.held if copy.is_confirmed)
        explained = self.with_shared_engines(known, engine)
        return {
            node_id: copy
            for node_id, copy in copies.items()
            if node_id not in explained and (has_data(copy) or not copy.id)
        }

    def find_available(self, claim: Claim, engine: str) -> Copies:
        """Return the copies that a slot can be assigned to.

        These are unknown copies, and adopted copies that are not the data of another slot.
        """
        available: dict[NodeId, LocalCopy] = {}
        for name in claim.names:
            copies, row = dict(self.find_unknown(name, engine)), self._view.named(Volume, name)
            if row is not None and any(record.is_adopted for record in row.ledger.held):
                taken = (place.node_id for place in self.list_slot_places(row, engine))
                free = {record.node_id for record in row.ledger.held if record.is_adopted}
                free -= self.with_shared_engines(taken, engine)
                free = self.with_shared_engines(free, engine)
                copies |= {
                    id_: copy for id_, copy in self.find(name, engine).items() if id_ in free
                }
            available |= {id_: copy for id_, copy in copies.items() if claim.name_on(id_) == name}
        return available

    def list_rows(self, claim: Claim) -> list[Volume]:
        """Return the rows of a claim's names."""
        return [row for name in claim.names if (row := self._view.named(Volume, name))]

    def list_places(self, row: Volume, engine: str) -> list[Location]:
        """Return a volume's locations in an engine, except where tasks wait for an unknown copy."""
        unknown = {copy.node_id for copy in row.ledger.unknown if copy.engine == engine}
        # A node gives an ID to each copy before a task uses it.
        unknown.update(
            node_id
            for node_id, copy in self._reported.get((row.name, engine), {}).items()
            if has_data(copy) and not copy.id and not row.ledger.confirmed_on(node_id, engine)
        )
        places = (place for place in row.ledger.usable if place.copy.engine in ("", engine))
        return [place for place in places if place.node_id not in unknown]

    def list_slot_places(self, row: Volume, engine: str) -> list[Location]:
        """Return the locations that pin a slot, unlike those of a global service."""
        places = self.list_places(row, engine)
        services = {
            name: self._view.named(Service, name) for name in {p.service_name for p in places}
        }
        return [
            place
            for place in places
            if place.service_name
            and ((service := services[place.service_name]) is None or service.spec.mode.is_counted)
        ]

    def list_silent(self, engine: str) -> list[NodeId]:
        """Return the nodes that may have volumes in an engine, but did not report them."""
        return [
            node.id
            for node in self.nodes.values()
            if (node.id, engine) not in self._survey.volumes
            and engine in node.description.engines
            and node.runs_tasks
            and not is_given_up(node)
        ]

    def with_shared_engines(self, node_ids: Iterable[NodeId], engine: str) -> set[NodeId]:
        """Return these nodes and the nodes that see the same volumes, as in a local cluster."""
        result: set[NodeId] = set()
        for node_id in node_ids:
            if (node_id, engine) not in self._sharing:
                sharing = nodes_sharing_engine(self._view, node_id, engine)
                self._sharing[node_id, engine] = frozenset(node.id for node in sharing)
            result |= self._sharing[node_id, engine]
        return result

    def list_distinct(self, node_ids: Iterable[NodeId], engine: str) -> list[NodeId]:
        """Return one of these nodes for each engine instance, ordered by name."""
        distinct, seen = [], set[NodeId]()
        for node_id in sorted(node_ids, key=lambda id_: self.nodes[id_].name):
            if node_id not in seen:
                distinct.append(node_id)
                seen |= self.with_shared_engines((node_id,), engine)
        return distinct

    def name_nodes(self, node_ids: Iterable[NodeId]) -> str:
        """Return a phrase such as "nodes w1, w2"."""
        names = sorted({self.nodes[id_].name for id_ in node_ids if id_ in self.nodes})
        return f"node{'s' if len(names) > 1 else ''} {join_names(names)}"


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
        count = len(_list_slots(self._spec)) if claim.slot is None else 1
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
        for slot in _list_slots(self._spec):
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
                if slot < _list_slots(self._spec).start + self._spec.replicas:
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
        needs = [*required, *((name, at) for name, only, at in self._pins if only in (None, slot))]
        nodes = (home or self._eligible).intersection(*(allowed for _, allowed in needs))
        if required and not nodes:
            raise Conflict(self._describe_split(needs))
        has_match = bool(required)
        for offer in offers:
            if not offer.is_required and nodes & offer.preferred:
                nodes, has_match = nodes & offer.preferred, True
        return nodes if has_match else frozenset()

    @cached_property
    def _pins(self) -> list[tuple[str, int | None, frozenset[NodeId]]]:
        """The name, the slot (None for all) and the nodes of the data that pins the service."""
        spec, pins = self._spec, list[tuple[str, int | None, frozenset[NodeId]]]()
        own = list_pinning_storage(spec)
        group = {
            m.name: (m, [s for s in writable_storage_of(m) if s.is_local]) for m in self._mates
        }
        group[spec.name] = spec, own
        peers = {peer.name for peer in self._peers}
        of_peers = {item.name for peer in self._peers for item in storage_of(peer) if item.is_local}
        for row in self._view.all(Volume):
            places = self._inventory.list_slot_places(row, self._engine)
            places, is_pinned = [place for place in places if not place.is_network], False
            for place in (place for place in places if place.service_name in group):
                member, mounted = group[place.service_name]
                if row.anonymous is not None or any(item.may_be(row.name) for item in mounted):
                    slot = None if is_single_replica(member) else place.slot
                    pins.append((row.name, slot, self._expand((place.node_id,))))
                    is_pinned |= member is spec
            if is_pinned or not places:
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

    def _expand(self, node_ids: Iterable[NodeId]) -> frozenset[NodeId]:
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
