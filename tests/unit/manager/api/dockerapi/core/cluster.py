"""A small test cluster: two managers, two workers, and a service on two networks."""

from __future__ import annotations

from typing import Any

import msgspec

from skep.domain.base import ConfigId, NetworkId, NodeId, SecretId, pairs, replace
from skep.domain.rows.nodes import Node, NodeDescription, NodeRole
from skep.domain.rows.objects import (
    Attachment,
    Cluster,
    Config,
    Network,
    Secret,
    Task,
    TaskStatus,
    Vip,
)
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import NetworkSpec, NetworkUse, Port, PortMode, ServiceSpec
from skep.domain.spec.storage import ConfigSpec, SecretSpec
from skep.manager.api.dockerapi.core.facts import Facts
from tests.unit.manager.api.control.memorystore import MemoryStore
from tests.unit.manager.build import node, service_spec, task

FACTS = Facts(node_id="m1", leader_id="m2", cluster_id="c1", release="1.2.3")
PORTS = (Port(target=80, published=8080), Port(target=81, published=8081, mode=PortMode.HOST))
SUBNETS = {"front": "10.0.1.0/24", "ingress": "10.255.0.0/16"}


def spec(name: str = "web", **changes: Any) -> ServiceSpec:
    """Return the spec of a service on the network "front"."""
    base = service_spec(name, labels=pairs({"tier": "front"}), ports=PORTS, replicas=2)
    uses = (NetworkUse(network="front", aliases=("www",)),)
    return replace(base, task=replace(base.task, networks=uses), **changes)


def manager(name: str) -> Node:
    """Return a manager node that runs no tasks."""
    address = f"10.9.0.{name[-1]}"
    return Node(
        id=NodeId(name),
        name=name,
        role=NodeRole.MANAGER,
        description=NodeDescription(hostname=name, address=address),
        control_address=f"{address}:7400",
        runs_tasks=False,
    )


def worker(name: str, plane: str = "kernel", **changes: Any) -> Node:
    """Return a worker node."""
    row = node(name, labels=pairs({"zone": "a"}), **changes)
    return replace(row, description=replace(row.description, plane=plane, address="10.9.0.9"))


def network(name: str) -> Network:
    """Return a network with an allocated subnet."""
    return Network(
        id=NetworkId(f"id-{name}"),
        name=name,
        spec=NetworkSpec(name=name),
        is_ingress=name == "ingress",
        vni=4098,
        subnet=SUBNETS[name],
        gateway=SUBNETS[name].replace("0/", "1/").partition("/")[0],
    )


def running(id_: str, slot: int, host: int, **changes: Any) -> Task:
    """Return a running task on n1 with two network attachments."""
    attachments = (
        Attachment(network_id=NetworkId("id-front"), address=f"10.0.1.{host}"),
        Attachment(network_id=NetworkId("id-ingress"), address=f"10.255.0.{host}"),
    )
    status = TaskStatus(state=TaskState.RUNNING, since_ns=5, message="started", pid=77)
    return task(
        id_,
        slot=slot,
        node_id=NodeId("n1"),
        address=f"127.1.16.{host}",
        attachments=attachments,
        status=status,
        **changes,
    )


class SmallCluster(MemoryStore):
    """The store of the test cluster."""

    def __init__(self, plane: str = "kernel") -> None:
        super().__init__(
            Cluster(id="c1"),
            *(manager("m1"), manager("m2")),
            *(worker("n1", plane), worker("n2", plane)),
            *(network("front"), network("ingress")),
            Config(id=ConfigId("cfg"), name="motd", spec=ConfigSpec(name="motd", data=b"hi")),
            Secret(id=SecretId("sec"), name="key", spec=SecretSpec(name="key", data=b"hush")),
        )
        self.create(spec())
        vip = Vip(network_id=NetworkId("id-front"), index=1, address="10.0.1.2")
        self.change(self.service(), ports=PORTS, vips=(vip,))
        for number, id_ in enumerate(("t1", "t2"), 1):
            row = running(id_, number, number + 2, service_id=self.service().id)
            self.transact(lambda tx, row=row: tx.create(row))

    def task(self, id_: str = "t1") -> Task:
        """Return the task with the given ID."""
        row = self.tables.get(Task, id_)
        assert row is not None
        return row

    def change(self, row: Any, **changes: Any) -> None:
        """Update the given fields of a row."""
        self.transact(lambda tx: tx.update(replace(row, **changes)))


def as_json(value: Any) -> Any:
    """Return a value as a client sees it after decoding the JSON."""
    return msgspec.json.decode(msgspec.json.encode(value))
