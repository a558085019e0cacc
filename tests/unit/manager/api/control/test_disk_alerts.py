"""Tests for the low disk space warnings of a deploy."""

from __future__ import annotations

from skep.domain.base import NodeId, StackId, replace
from skep.domain.messages.control import DeployStackResponse
from skep.domain.rows.nodes import Node
from skep.domain.rows.stacks import Stack
from skep.domain.spec.service import RunSpec, ServiceSpec, StackSpec, TaskSpec
from skep.manager.api.control.core.disk_alerts import with_disk_alerts
from tests.unit.manager.api.control.memorystore import MemoryStore
from tests.unit.manager.build import node, task


def low_disk_node(name: str) -> Node:
    row = node(name)
    return replace(row, description=replace(row.description, disk_warning="it is 90% full"))


def test_deploy_warns_about_nodes_that_run_or_may_run_the_stack() -> None:
    running = replace(task("t1"), node_id=NodeId("n1"))
    store = MemoryStore(low_disk_node("n1"), low_disk_node("n2"), node("n3"), running)
    spec = ServiceSpec(name=running.service_name, task=TaskSpec(run=RunSpec(command=("x",))))
    stack = Stack(id=StackId("s"), name="shop", spec=StackSpec(name="shop", services=(spec,)))
    updated = with_disk_alerts(store.tables, DeployStackResponse(stack=stack))
    assert updated.disk_alerts == (("n1", "it is 90% full; free some space"),)
    created = with_disk_alerts(store.tables, DeployStackResponse(stack=stack, created=(spec.name,)))
    assert [name for name, _ in created.disk_alerts] == ["n1", "n2"]
