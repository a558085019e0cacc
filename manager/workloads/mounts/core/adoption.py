"""Adopts existing volumes for an admin's change, and rejects a change that must not use them.

This applies to every request that creates a volume or stores a service's spec. An adopted copy is
bound to a slot, so the scheduler, backups and moves treat it like any other data. Deployers and
previews never adopt, because the files may be anyone's.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from skep.domain.base import NodeId, VolumeId, replace
from skep.domain.colocation import must_spread
from skep.domain.groups import find_groups
from skep.domain.messages.files import CreateVolumeRequest, VolumeView
from skep.domain.messages.paths import PATHS_LIMIT
from skep.domain.rows.copies import LocalCopy
from skep.domain.rows.ledger import Copy
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service, Volume
from skep.domain.rows.stacks import Stack
from skep.domain.spec.service import ENGINES, ServiceSpec
from skep.domain.storage import StorageKind, normalize_path
from skep.explain.text import join_names, printable
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core import rejections
from skep.manager.database.store.core.authors import is_limited
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration import ledger
from skep.manager.orchestration.scheduler.core.load import NodeLoad, loads_by_node
from skep.manager.orchestration.scheduler.core.requirements import RequirementsReader
from skep.manager.orchestration.scheduler.core.task_requirements import VolumeUse
from skep.manager.orchestration.scheduler.core.volumes import VolumeLocations
from skep.manager.orchestration.services.group_rules import list_final_specs
from skep.manager.orchestration.volumes.copies import (
    diverged_reason,
    locked_reason,
    unusable_reason,
    with_reported_backing,
)
from skep.manager.workloads.authorization.core import permissions
from skep.manager.workloads.authorization.core.ownership import denied
from skep.manager.workloads.mounts.core.existing_copies import (
    Assignment,
    Claim,
    Conflict,
    Inventory,
    SlotAssigner,
    has_data,
    is_running_with,
    list_claims,
    list_unsplit_names,
    name_in_compose,
)
from skep.manager.workloads.mounts.core.path_survey import NO_SURVEY, PathSurvey
from skep.manager.workloads.resources.core import volumes
from skep.manager.workloads.resources.core.find import find

NewId = Callable[[], str]

_CONTAINER_NAME_LIMIT = 128
# The records of silent nodes for all volumes of a change must fit into its command.
_UNCONFIRMED_LIMIT = 2048


@dataclass(frozen=True)
class Change:
    """The services that one request has written."""

    stack: str
    specs: Mapping[str, ServiceSpec]
    """The specs, by their field path in the request."""
    external: Collection[str] = ()
    """The volumes that must already exist."""
    is_rollback: bool = False
    added_targets: Collection[tuple[str, str]] = ()
    """See `StorageChange.added_targets`."""


def adopt_volumes(
    tx: Transaction, change: Change, survey: PathSurvey, new_id: NewId
) -> tuple[str, ...]:
    """Apply the rule after the services have been written, and return notes for the user.

    A conflict over existing files is only a warning in a rollback or a scale-down.

    Raises:
        CallError: A service cannot use an existing volume, an external volume does not exist, or
            the data of a group is on different nodes.
    """
    for row in filter(None, (tx.named(Volume, name) for name in change.external)):
        if row.stack == change.stack and row.is_stack_owned:
            tx.update(replace(row, is_external=True))
    adopter = _Adopter(tx, change, survey, new_id)
    fields = {spec.name: field for field, spec in change.specs.items()}

    def report(name: str, problem: str, *, is_tolerated: bool) -> None:
        if not is_tolerated:
            with rejections.attempt(tx):
                authorize(tx)
                field = fields[name]
                raise failed_precondition(f"{field}: service {name!r}: {problem}", field) from None
        adopter.notes.append(f"warning: {name}: {problem}")

    probed = change.specs.values() if survey.volume_names else ()
    # The services with the fewest choices go first, and the others follow their data.
    for spec in sorted(probed, key=lambda spec: (must_spread(spec), spec.mode.is_job)):
        try:
            adopter.adopt(spec)
        except Conflict as conflict:
            old = tx.base.named(Service, spec.name)
            is_scale_down = old is not None and spec.replicas < old.spec.replicas
            report(spec.name, str(conflict), is_tolerated=change.is_rollback or is_scale_down)
    adopter.await_silent_nodes()
    if stack := tx.named(Stack, change.stack):
        for name, problem in find_split_groups(tx, stack, change.specs.values()):
            report(name, problem, is_tolerated=False)
    return tuple(dict.fromkeys(adopter.notes))


def authorize(tx: Transaction) -> None:
    """Deny a change that its caller may not make, before an error reveals what nodes have."""
    if (user := permissions.limited_user(tx, tx.caller)) is not None:
        with rejections.raising(tx):
            permissions.check_writes(tx, user)


class _Adopter:
    """Applies the rule to the services of one change, and collects `notes`."""

    def __init__(self, tx: Transaction, change: Change, survey: PathSurvey, new_id: NewId) -> None:
        self.notes: list[str] = []
        self._tx = tx
        self._change = change
        self._probed = frozenset(survey.volume_names)
        self._new_id = new_id
        self._inventory = Inventory(tx, survey)
        self._stack = stack = tx.named(Stack, change.stack)
        self._is_preview = stack is not None and stack.expires_at_ns is not None
        self._may_adopt = not (self._is_preview or is_limited(tx.caller))
        # For each engine, the volumes that had no data when the request arrived.
        self._new: dict[str, dict[str, None]] = {}

    def adopt(self, spec: ServiceSpec) -> None:
        """Record the copies that a service adopts. Raise Conflict if it must not be deployed."""
        claims = [
            claim
            for claim in list_claims(self._tx, spec, self._change.stack)
            if not self._probed.isdisjoint(claim.names)
            # Recovery and running operations decide where such a volume's data is.
            and not any(row.ledger.losses or row.lock for row in self._inventory.list_rows(claim))
        ]
        self._check_split(spec)
        for claim in claims:
            if any(row.ledger.usable for row in self._inventory.list_rows(claim)):
                self._check_recorded(spec, claim)
            if not self._has_places(spec, claim):
                self._check_new(spec, claim)
        if not (claims and self._may_adopt):
            return
        peers = () if self._stack is None else self._stack.spec.services
        assigner = SlotAssigner(self._tx, self._inventory, spec, peers)
        assignments = assigner.assign(claims, self._change.external)
        for item in assignments:
            check_unused(self._inventory, item.node_id, item.copy)
        if assigner.incomplete:
            self._report_incomplete(spec, assigner.incomplete[0].name)
        self._record(spec, assignments)
        for claim in claims:
            self.notes += () if self._has_places(spec, claim) else self._warn_empty(spec, claim)

    def _has_places(self, spec: ServiceSpec, claim: Claim) -> bool:
        rows = self._inventory.list_rows(claim)
        return any(
            row.ledger.former or self._inventory.list_places(row, spec.task.engine) for row in rows
        )

    def _check_recorded(self, spec: ServiceSpec, claim: Claim) -> None:
        """Check that no other container uses recorded data that a service starts to write to."""
        if not (claim.storage.is_writable and spec.replicas):
            return
        if is_running_with(self._tx, self._tx.base.named(Service, spec.name), claim):
            return
        for row in self._inventory.list_rows(claim):
            for node_id, copy in self._inventory.find(row.name, spec.task.engine).items():
                if row.ledger.is_usable_on(node_id):
                    # The name of the container is not a deployer's business.
                    check_unused(self._inventory, node_id, copy, is_named=self._may_adopt)

    def _check_new(self, spec: ServiceSpec, claim: Claim) -> None:
        """Check a volume that has no recorded data."""
        engine, inventory = spec.task.engine, self._inventory
        self._new.setdefault(engine, {}).update(dict.fromkeys(claim.names))
        for name in () if self._may_adopt else claim.names:
            if inventory.find_unknown(name, engine):
                remedy = "ask an admin to deploy it once, or use another volume name"
                remedy = "choose another name for the preview" if self._is_preview else remedy
                raise Conflict(f"{_describe_unknown(name)}; {remedy}")
        is_needed = claim.slot is None or claim.slot <= max(spec.replicas, 1)
        if claim.storage.name not in self._change.external or not is_needed:
            return
        if inventory.list_rows(claim) or any(inventory.find(n, engine) for n in claim.names):
            return
        name, silent = claim.names[0], inventory.list_silent(engine)
        if silent:
            raise Conflict(
                f"external volume {name} was not found, but {inventory.name_nodes(silent)} did "
                "not respond; try again later or, to start with an empty volume, create it: skep "
                f"volume create {name}"
            )
        raise Conflict(
            f"external volume {name} not found on any node for engine {engine!r}; correct its "
            f"name, or create it: skep volume create {name}"
        )

    def _check_split(self, spec: ServiceSpec) -> None:
        """Check that new members do not start on separate volumes in place of an existing one."""
        old, engine = self._tx.base.named(Service, spec.name), spec.task.engine
        if old is not None and old.spec.has_members:
            return
        for name in list_unsplit_names(spec, self._change.stack):
            copies = self._inventory.find_unknown(name, engine)
            first = self._tx.named(Volume, f"{name}-1")
            is_split = first is not None and (first.ledger.current or first.last_writer)
            if is_split or self._inventory.find(f"{name}-1", engine):
                continue
            if nodes := [node_id for node_id, copy in copies.items() if has_data(copy)]:
                where = f" on {self._inventory.name_nodes(nodes)}" if self._may_adopt else ""
                raise Conflict(_describe_members(name, where, f"use {name}-N instead"))

    def _report_incomplete(self, spec: ServiceSpec, name: str) -> None:
        where = f" on {self._inventory.name_nodes(self._inventory.find(name, spec.task.engine))}"
        if spec.has_members:
            raise Conflict(_describe_members(name, where, "start other members without it"))
        self.notes.append(
            f"warning: {spec.name}: volume {name} exists only{where}, so the replicas on other "
            "nodes start with an empty volume"
        )

    def _warn_empty(self, spec: ServiceSpec, claim: Claim) -> Iterator[str]:
        """Name the files that a user may expect in a volume that starts empty."""
        name = claim.name or claim.names[0]
        lowercase = name_in_compose(name, self._change.stack)
        for other, engine in dict.fromkeys((n, e) for n in (name, lowercase) for e in ENGINES):
            copies = self._inventory.find_unknown(other, engine)
            if nodes := [node_id for node_id, copy in copies.items() if has_data(copy)]:
                reason = "the service cannot run there"
                if engine != spec.task.engine:
                    reason = f"only services with engine {engine!r} can mount it"
                elif other != name:
                    reason = f"it belongs to the stack name {self._change.stack.lower()}"
                yield (
                    f"warning: {spec.name}: volume {name} starts empty; {other} has files on "
                    f"{self._inventory.name_nodes(nodes)}, but {reason}"
                )

    def _record(self, spec: ServiceSpec, assignments: Sequence[Assignment]) -> None:
        nodes: dict[str, list[NodeId]] = {}
        mounts, targets = spec.task.run.mounts, self._change.added_targets
        added = {m.source for m in mounts if (spec.name, normalize_path(m.target)) in targets}
        for item in assignments:
            row = with_reported_backing(self._ensure_row(item.copy.name), item.copy, (spec,))
            user, slot = ("", 0) if row.name in added else (spec.name, item.slot)
            self._tx.update(ledger.adopt(row, item.node_id, item.copy, user, slot))
            nodes.setdefault(row.name, []).append(item.node_id)
        is_pinned = spec.mode.is_counted and any(item.slot is not None for item in assignments)
        self.notes += (
            f"note: {spec.name}: adopted the existing volume {name} on "
            f"{self._inventory.name_nodes(node_ids)}{', and runs there' if is_pinned else ''}"
            for name, node_ids in nodes.items()
        )

    def _ensure_row(self, name: str) -> Volume:
        row = self._tx.named(Volume, name)
        if row is None:
            row = Volume(id=VolumeId(self._new_id()), name=name, stack=self._change.stack)
            self._tx.create(row)
        return row

    def await_silent_nodes(self) -> None:
        """Account for the nodes that did not respond."""
        for engine, names in self._new.items():
            if not (silent := self._inventory.list_silent(engine)):
                continue
            self.notes.append(_describe_silence(self._inventory, silent, list(names)))
            for name in names:
                # A later report is compared only with a row. A deployer's row for a name outside
                # the stack would make that name pass as the deployer's.
                if self._may_adopt or name.startswith(f"{self._change.stack}_"):
                    nodes = silent[: _UNCONFIRMED_LIMIT // len(names)]
                    self._await_reports(self._ensure_row(name), nodes, engine)
        if len(self._probed) == PATHS_LIMIT:
            self.notes.append(f"warning: nodes were checked for only {PATHS_LIMIT} of the volumes")

    def _await_reports(self, row: Volume, nodes: Sequence[NodeId], engine: str) -> None:
        """Keep tasks off silent nodes, which are schedulable again just before they report."""
        changed = row
        for node_id in nodes:
            changed = ledger.await_report(changed, node_id, engine)
        if changed != row and (self._may_adopt or row.stack == self._change.stack):
            self._tx.update(changed)


def check_unused(
    inventory: Inventory, node_id: NodeId, copy: LocalCopy, *, is_named: bool = True
) -> None:
    """Raise Conflict if a container that is not a task mounts a copy."""
    if not copy.foreign_user:
        return
    name = printable(copy.foreign_user[:_CONTAINER_NAME_LIMIT])
    raise Conflict(
        f"volume {copy.name} is in use on {inventory.name_nodes((node_id,))} by "
        f"{f'container {name}, which' if is_named else 'a container that'} Skep does not manage; "
        "stop it first, for example with 'docker compose down' (without -v)"
    )


def _describe_unknown(name: str) -> str:
    """Explain a rejection without revealing anything but the name that the caller has used."""
    return f"volume {name} already exists on a node, and deployers and previews cannot adopt it"


def _describe_members(name: str, where: str, outcome: str) -> str:
    return (
        f"volume {name} has data{where}, which Skep did not create, but the service would "
        f"{outcome}; to keep the data, first deploy the service as it ran before, without "
        f"x-members, and then add x-members and set 'name: \"{name}\"' on the volume; to start "
        "without it, give the volume another key in the file"
    )


def _describe_silence(inventory: Inventory, nodes: Collection[NodeId], names: Sequence[str]) -> str:
    """Return the warning for nodes that may have these volumes, but did not respond."""
    return (
        f"warning: {inventory.name_nodes(nodes)} did not respond, and may have data in "
        f"{join_names(names)}; such a copy is not used, and 'skep volume ls' lists it once the "
        "node reports it"
    )


class _MemberData(NamedTuple):
    """Storage that a member's slot must follow, and the nodes that have it."""

    task_name: str
    use: VolumeUse
    nodes: frozenset[NodeId]


def find_split_groups(
    view: View, stack: Stack, changed: Collection[ServiceSpec], removed: Collection[str] = ()
) -> Iterator[tuple[str, str]]:
    """Yield a changed member of each group that cannot be placed, with the reason and remedy.

    No node could run such an instance, because no member ever starts without its data. The stack
    is judged as it will be after its update, with `changed` in place of the `removed` services.
    """
    names = {spec.name for spec in changed}
    final = list_final_specs(view, stack).values()
    others = (spec for spec in final if spec.name not in removed)
    specs = {spec.name: spec for spec in (*others, *changed)}
    for group in find_groups(specs.values()):
        culprit = next((name for name in reversed(group.members) if name in names), "")
        if culprit and (problem := _find_split(view, stack, [specs[n] for n in group.members])):
            yield culprit, problem


def find_split_problem(
    view: View, stack: Stack, changed: Collection[ServiceSpec], removed: Collection[str] = ()
) -> str:
    """Return the first reason that `find_split_groups` yields, or ""."""
    return next((problem for _, problem in find_split_groups(view, stack, changed, removed)), "")


def _find_split(view: View, stack: Stack, specs: Sequence[ServiceSpec]) -> str:
    if not specs[0].mode.is_counted:
        return ""
    names, rows = {spec.name for spec in specs}, tuple(view.all(Volume))
    slots = {at.slot for row in rows for at in row.ledger.usable if at.service_name in names}
    loads = loads_by_node({node.id: node for node in view.all(Node)})
    places, reader = VolumeLocations(rows, loads), RequirementsReader(view)
    for slot in sorted({1, *(slot for slot in slots if 0 < slot <= specs[0].replicas)}):
        data = [
            _MemberData(member.task.name, use, nodes)
            for member in (reader.read_planned(stack, spec, slot) for spec in specs)
            for use in member.volumes
            for nodes in places.restrict(replace(member, volumes=(use,), group=None)).data_nodes
            if nodes
        ]
        is_split = data and not frozenset.intersection(*(item.nodes for item in data))
        if is_split and len({item.task_name for item in data}) > 1:
            return _describe_split(view, data, loads)
    return ""


def _describe_split(view: View, data: Sequence[_MemberData], loads: dict[NodeId, NodeLoad]) -> str:
    def name_node(item: _MemberData) -> str:
        return min(loads[node_id].node.name for node_id in item.nodes)

    def advise(item: _MemberData) -> str:
        if item.use.kind is StorageKind.BIND:
            return (
                f"stop {item.task_name.rpartition('.')[0]}, copy {item.use.name} to node {target}, "
                "and deploy once with 'x-movable: true' on that mount"
            )
        row = view.named(Volume, item.use.name)
        has_copies = row is not None and len({at.node_id for at in row.ledger.usable}) > 1
        source = f" --from {name_node(item)}" if has_copies else ""
        return f"run 'skep volume move {item.use.name} {target}{source}'"

    # Only volumes can be moved.
    anchor = next((item for item in data if item.use.kind is StorageKind.BIND), data[0])
    target = name_node(anchor)
    target_id = next(id_ for id_ in anchor.nodes if loads[id_].node.name == target)
    # A move takes along all volumes of a slot.
    distant = {
        (item.task_name, item.use.kind is StorageKind.BIND and item.use.name): item
        for item in reversed(data)
        if target_id not in item.nodes
    }
    places = (f"{item.use.name} of {item.task_name} is on {name_node(item)}" for item in data)
    return (
        "services that share namespaces must run on the same node, but their data is on different "
        f"nodes ({'; '.join(places)}); first "
        + ", and ".join(dict.fromkeys(map(advise, reversed(distant.values()))))
    )


def create_volume(
    tx: Transaction, request: CreateVolumeRequest, new_id: NewId, survey: PathSurvey = NO_SURVEY
) -> VolumeView:
    """Create a volume as `volumes.create_volume` does, and adopt its files if a node has them.

    Raises:
        CallError: The files exist on several nodes or are in use, or the caller is a deployer.
    """
    view = volumes.create_volume(tx, request, new_id)
    notes = _adopt_unused(tx, request.name, survey)
    return replace(view, volume=tx.named(Volume, request.name) or view.volume, notes=notes)


def _adopt_unused(tx: Transaction, name: str, survey: PathSurvey) -> tuple[str, ...]:
    row = tx.named(Volume, name)
    if row is None or name not in survey.volume_names or row.ledger.current:
        return ()
    inventory = Inventory(tx, survey)
    candidates = [
        (node_id, copies[node_id])
        for engine in ENGINES
        if (copies := inventory.find_unknown(name, engine))
        for node_id in inventory.list_distinct(copies, engine)
    ]
    candidates = [(id_, copy) for id_, copy in candidates if has_data(copy)] or candidates[:1]
    silent = {node_id for engine in ENGINES for node_id in inventory.list_silent(engine)}
    notes = [_describe_silence(inventory, silent, [name])] if silent else []
    if not candidates:
        return tuple(notes)
    where = inventory.name_nodes(node_id for node_id, _ in candidates)
    try:
        if is_limited(tx.caller):
            raise Conflict(f"{_describe_unknown(name)}; ask an admin, or use another name")
        if len(candidates) > 1:
            raise Conflict(
                f"volume {name} exists on {where}, and the copies may differ; to choose one, "
                "deploy a service that mounts it with a placement constraint"
            )
        node_id, copy = candidates[0]
        check_unused(inventory, node_id, copy)
    except Conflict as conflict:
        authorize(tx)
        raise failed_precondition(f"name: {conflict}", "name") from None
    tx.update(ledger.adopt(row, node_id, copy, "", 0))
    return (f"note: adopted the existing volume {name} on {where}", *notes)


def switch_copy(tx: Transaction, row: Volume, unknown: Copy, survey: PathSurvey) -> tuple[str, ...]:
    """Switch a volume to a node's unknown copy, and return notes for the user.

    The previous data stays on its node, as an old copy.

    Raises:
        CallError: The caller is not an admin, the volume is in use, or the copy is gone.
    """
    node = find(tx, Node, unknown.node_id)
    if is_limited(tx.caller):
        raise denied(f"only admins can adopt an unknown copy of volume {row.name}")
    inventory, engine = Inventory(tx, survey), unknown.engine
    copy = inventory.find(row.name, engine).get(node.id)
    if copy is None or node.id in inventory.list_silent(engine):
        raise failed_precondition(f"node {node.name} did not report its copy of {row.name}")
    places = inventory.list_slot_places(row, engine)
    if any(place.copy.engine not in ("", engine) for place in row.ledger.usable):
        raise failed_precondition(f"only services with engine {engine!r} can mount that copy")
    sources = {
        place.node_id
        for place in places or inventory.list_places(row, engine)
        if places or not place.service_name
    }
    try:
        _check_switch(tx, inventory, row, sources)
        check_unused(inventory, node.id, copy)
    except Conflict as conflict:
        raise failed_precondition(str(conflict)) from None
    for source in sources:
        row = ledger.leave(row, source, engine, tx.now_ns)
    for name, slot in [(place.service_name, place.slot) for place in places] or [("", 0)]:
        row = ledger.adopt(row, node.id, copy, name, slot)
    tx.update(row)
    notes = [f"note: volume {row.display_name} now has the files on node {node.name}"]
    if sources:
        notes.append(
            f"note: its previous data is kept as an old copy on {inventory.name_nodes(sources)}"
        )
    return tuple(notes)


def _check_switch(tx: Transaction, inventory: Inventory, row: Volume, sources: set[NodeId]) -> None:
    """Raise Conflict if the slots cannot leave their data on `sources` now."""
    if len(sources) > 1:
        raise Conflict(
            f"volume {row.name} has separate data on {inventory.name_nodes(sources)}, so another "
            "copy can only go to a new replica"
        )
    reason = locked_reason(row) or unusable_reason(row)
    for source in sources:
        reason = reason or diverged_reason(tx, row, source) or volumes.describe_usage(tx, row)
    if reason:
        raise Conflict(reason)
