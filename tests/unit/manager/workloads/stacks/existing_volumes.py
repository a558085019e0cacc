"""A cluster whose engines already have volumes, and stacks that mount them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

import pytest

from skep.domain.base import NodeId, Struct, TaskId, replace
from skep.domain.identity import Caller
from skep.domain.messages.control import DeployStackRequest
from skep.domain.messages.files import CreateVolumeRequest
from skep.domain.options.option import with_value
from skep.domain.rows.copies import LocalCopy
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Volume
from skep.domain.rows.users import User, UserRole
from skep.domain.spec.service import DOCKER, PROCESS, StackSpec
from skep.errors import CallError
from skep.manager.api.control.core.stacks import deploy_stack
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.scheduler.core.load import loads_by_node
from skep.manager.orchestration.scheduler.core.place import Placement, place
from skep.manager.orchestration.scheduler.core.requirements import RequirementsReader
from skep.manager.orchestration.scheduler.core.storage import store_bindings
from skep.manager.orchestration.scheduler.core.volumes import VolumeLocations
from skep.manager.workloads.mounts.core.adoption import create_volume
from skep.manager.workloads.mounts.core.existing_copies import volumes_to_probe
from skep.manager.workloads.mounts.core.path_survey import PathSurvey
from tests.support.ledger import build_ledger, unknown_on
from tests.unit.manager.api.control.memorystore import MemoryStore
from tests.unit.manager.build import docker_node, task
from tests.unit.stackfile.files import load

T = TypeVar("T")
NODES = ("n1", "n2", "n3")


def on(node: str) -> str:
    return f"placement: {{constraints: [node.hostname == {node}]}}"


def service(name: str = "db", deploy: str = "", mounts: str = "data", keys: str = "") -> str:
    """Return a service's entry. `mounts` are volume keys, each optionally followed by ":ro"."""
    entries = (mount.partition(":") for mount in mounts.split())
    volumes = ", ".join(f"'{key}:/srv/{key}{colon}{mode}'" for key, colon, mode in entries)
    return f"{name}: {{image: db, volumes: [{volumes}], deploy: {{{deploy}}}, {keys}}}"


def stack(*services: str, data: str = "") -> StackSpec:
    entries = ", ".join(services or (service(),))
    return load(f"services: {{{entries}}}\nvolumes: {{data: {data}, logs: , conf: }}").spec


class Cluster(MemoryStore):
    """Three nodes, whose engines have the volumes that a test puts there."""

    def __init__(self, *holders: str) -> None:
        anna = User(id="anna", role=UserRole.DEPLOYER, stacks=("shop",))
        super().__init__(*map(docker_node, NODES), anna)
        self.disks: dict[str, list[LocalCopy]] = {name: [] for name in NODES}
        self.silent: set[str] = set()
        self.caller: Caller | None = None
        self.put("shop_data", *holders)

    def put(self, name: str, *nodes: str, **fields: Any) -> None:
        for node in nodes:
            self.disks[node].append(LocalCopy(name=name, **{"engine": DOCKER, **fields}))

    def survey(self, request: Struct) -> PathSurvey:
        names = volumes_to_probe(self.tables, request)
        volumes = {
            (NodeId(node), engine): [c for c in copies if c.name in names and c.engine == engine]
            for node, copies in self.disks.items()
            for engine in (DOCKER, PROCESS)
            if node not in self.silent
        }
        return PathSurvey(volume_names=names, volumes=volumes)

    def submit(self, mutation: Callable[..., T], request: Struct) -> T:
        def write(tx: Transaction) -> T:
            tx.caller = self.caller
            return mutation(tx, request, self.new_id, self.survey(request))

        return self.transact(write)

    def apply(self, spec: StackSpec, **fields: Any) -> str:
        request = DeployStackRequest(request_id="r", spec=spec, **fields)
        return "\n".join(self.submit(deploy_stack, request).path_notes)

    def reject(self, spec: StackSpec, **fields: Any) -> str:
        with pytest.raises(CallError) as caught:
            self.apply(spec, **fields)
        return caught.value.message

    def create_volume(self, name: str = "shop_data") -> str:
        request = CreateVolumeRequest(request_id="r", name=name)
        return "\n".join(self.submit(create_volume, request).notes)

    def schedule(self, name: str = "db", slot: int = 1, node: str = "") -> Placement:
        """Place a slot's task. `node` selects the slot of a global service."""
        row = self.service(f"shop_{name}")
        new = task(TaskId(self.new_id()), service_id=row.id, service_name=row.name)
        new = replace(new, revision=row.task_revision, slot=0 if node else slot)
        new = replace(new, pinned_node_id=NodeId(node) or None)

        def write(tx: Transaction) -> Placement:
            loads = loads_by_node({row.id: row for row in tx.all(Node)})
            places = VolumeLocations(tx.all(Volume), loads)
            [placed] = place([new], loads, RequirementsReader(tx).read, places)
            store_bindings(tx, placed.volumes, self.new_id)
            return placed

        return self.transact(write)

    def nodes_of(self, name: str = "db", count: int = 1) -> list[str | None]:
        return [self.schedule(name, slot).node_id for slot in range(1, count + 1)]

    def volume(self, name: str = "shop_data") -> Volume:
        row = self.tables.named(Volume, name)
        assert row is not None
        return row

    def adopted(self, name: str = "shop_data") -> list[str]:
        return sorted(copy.node_id for copy in self.volume(name).ledger.copies if copy.is_adopted)

    def report_unknown(self, node: str) -> None:
        self.put("shop_data", node)
        copy = unknown_on(node, engine=DOCKER)
        row = self.volume()
        others = (other for other in row.ledger.copies if other.node_id != node or other.bindings)
        self.transact(lambda tx: tx.update(replace(row, ledger=build_ledger(*others, copy))))

    def change_node(self, name: str, path: str, value: object) -> None:
        row = self.tables.get(Node, name)
        assert row is not None
        self.transact(lambda tx: tx.update(with_value(row, path, value)))
