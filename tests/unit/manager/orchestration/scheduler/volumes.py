"""Services with volumes, and the result of one scheduler pass over them."""

from __future__ import annotations

import itertools
from typing import Any

from skep.domain.base import ServiceId, VolumeId, pairs, replace
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Object, Service, Task, Volume
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import RunSpec, ServiceMode, ServiceSpec, TaskSpec
from skep.domain.spec.storage import Mount, MountKind
from skep.manager.database.store.core.tables import Tables
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.scheduler.actor import place_pending
from tests.support.ledger import build_ledger, copy_on
from tests.unit.manager.build import node, service, service_spec, task
from tests.unit.manager.orchestration.scheduler.support import usage_of

NODES = tuple(node(f"n{number}") for number in (1, 2, 3))


def volume_mount(source: str = "data", **changes: Any) -> Mount:
    return Mount(kind=MountKind.VOLUME, source=source, target="/data", **changes)


def spec_of(*mounts: Mount, name: str = "web", **changes: Any) -> ServiceSpec:
    run = RunSpec(command=("serve",), mounts=mounts)
    return replace(service_spec(name), task=TaskSpec(run=run, **changes))


def storage_node(name: str, status: str) -> Node:
    row = node(name)
    attributes = pairs({"storage.shared": status} if status else {})
    return replace(row, description=replace(row.description, attributes=attributes))


def placed_at(name: str, *where: tuple[str, int, str]) -> Volume:
    locations = tuple(copy_on(node_id, s, n) for s, n, node_id in where)
    return Volume(id=VolumeId(f"v-{name}"), name=name, ledger=build_ledger(*locations))


def waiting(id_: str, slot: int = 1, service_name: str = "web") -> Task:
    pending = task(id_, TaskState.PENDING, slot=slot)
    return replace(pending, service_id=ServiceId(f"s-{service_name}"), service_name=service_name)


class SchedulerPass:
    """The result of one scheduler pass over a set of rows."""

    def __init__(self, *rows: Object) -> None:
        self.tables = Tables()
        for row in rows:
            self.tables.put(row)
        tx = Transaction(self.tables, 1)
        numbers = itertools.count(1)
        self.placements: dict[str, str] = {
            placed.task.id: placed.node_id or placed.explanation
            for placed in place_pending(tx, usage_of(self.tables), lambda: f"v{next(numbers)}")
        }
        self.volumes = {
            volume.name: [(p.service_name, p.slot, p.node_id) for p in volume.ledger.usable]
            for volume in tx.all(Volume)
        }
        self.former_nodes = {
            volume.name: [location.node_id for location in volume.ledger.former]
            for volume in tx.all(Volume)
        }
        self.owners = {volume.owner for volume in tx.all(Volume)}


def web(*mounts: Mount, mode: ServiceMode = ServiceMode.REPLICATED, **changes: Any) -> Service:
    return service("s-web", "web", spec=replace(spec_of(*mounts, **changes), mode=mode))
