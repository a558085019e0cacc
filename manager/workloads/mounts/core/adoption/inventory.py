"""Compares the volumes that nodes have reported for one request with the cluster's record."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from skep.domain.base import NodeId
from skep.domain.rows.copies import LocalCopy
from skep.domain.rows.ledger import Location
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service, Volume
from skep.explain.text import join_names
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.dispatcher.core.nodes import nodes_sharing_engine
from skep.manager.workloads.mounts.core.adoption.claims import Claim
from skep.manager.workloads.mounts.core.path_survey import PathSurvey, is_given_up

Copies = Mapping[NodeId, LocalCopy]
"""The copies of a volume in one engine, by node."""


def has_data(copy: LocalCopy) -> bool:
    """Return whether a copy has files on its node, or a container may be writing to it."""
    return not (copy.is_empty or copy.is_remote) or bool(copy.foreign_user)


class Inventory:
    """The copies of the probed volumes. It reflects the writes that are made to `view`."""

    def __init__(self, view: View, survey: PathSurvey) -> None:
        self._view = view
        self._survey = survey
        self.nodes = {node.id: node for node in view.all(Node)}
        self._reported: dict[tuple[str, str], dict[NodeId, LocalCopy]] = {}
        self._sharing: dict[tuple[NodeId, str], frozenset[NodeId]] = {}
        for (node_id, engine), copies in survey.volumes.items():
            for copy in copies if node_id in self.nodes else ():
                self._reported.setdefault((copy.name, engine), {})[node_id] = copy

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
