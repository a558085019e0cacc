"""The members of a group have their data on one node, or the deploy says how to get there."""

from __future__ import annotations

import pytest

from skep.domain.base import NodeId, replace
from skep.domain.messages.control import DeployStackRequest
from skep.domain.messages.peers import PEER_PORT_ATTRIBUTE
from skep.domain.messages.planning import PlanStackRequest
from skep.domain.rows.moves import MoveVolumesRequest
from skep.domain.rows.nodes import Node
from skep.manager.api.control.core.planning import plan_stack
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.moves.core import api, planning
from skep.manager.operations.rebalance.core.eligibility import find_obstacle
from skep.manager.operations.restores.core.lost import find_groups
from skep.manager.orchestration import ledger
from skep.manager.orchestration.orchestrator.core.snapshot import read_snapshot
from skep.manager.orchestration.scheduler.core.load import loads_by_node
from skep.manager.orchestration.scheduler.core.place import place
from skep.manager.orchestration.scheduler.core.requirements import (
    RequirementsReader,
    find_rejections,
)
from skep.manager.orchestration.scheduler.core.volumes import VolumeLocations
from skep.manager.workloads.resources.core.replica_capacity import CapacitySearch
from tests.support.ledger import build_ledger, lost_with
from tests.unit.manager.build import task
from tests.unit.manager.workloads.stacks.existing_volumes import NODES, Cluster, on, service, stack

JOINS = "network_mode: 'service:vpn'"
SPREAD = "replicas: 3, placement: {max_replicas_per_node: 1}"
VPN = service("vpn", mounts="conf")


def with_split_data() -> Cluster:
    cluster = Cluster()
    cluster.apply(stack(service("vpn", on("n1"), "conf"), service("db", on("n2"))))
    assert cluster.nodes_of("vpn") + cluster.nodes_of("db") == ["n1", "n2"]
    return cluster


def relocate(cluster: Cluster, name: str, source: str, target: str) -> None:
    moved = ledger.move(cluster.volume(name), NodeId(source), NodeId(target))
    cluster.transact(lambda tx: tx.update(moved))


def test_members_with_data_on_different_nodes_are_rejected_until_it_has_moved() -> None:
    cluster, group = with_split_data(), stack(VPN, service(keys=JOINS))
    assert cluster.reject(group).endswith(
        "service 'shop_db': services that share namespaces must run on the same node, but their "
        "data is on different nodes (shop_conf of shop_vpn.1 is on n1; shop_data of shop_db.1 is "
        "on n2); first run 'skep volume move shop_data n1'"
    )
    relocate(cluster, "shop_data", "n2", "n1")
    cluster.apply(group)
    assert cluster.nodes_of("vpn") == ["n1"]


def test_new_member_is_rejected_if_it_mounts_a_volume_on_another_node() -> None:
    group = stack(VPN, service(), service("reader", mounts="data:ro", keys=JOINS))
    assert "'skep volume move shop_data n1'" in with_split_data().reject(group)


def test_existing_volumes_of_members_must_be_on_one_node() -> None:
    cluster, group = Cluster("n2"), stack(VPN, service(keys=JOINS))
    cluster.put("shop_conf", "n1")
    assert "no node has all the data" in cluster.reject(group)


def test_constraint_of_the_owner_selects_among_existing_copies() -> None:
    cluster = Cluster("n1", "n3")
    cluster.apply(stack(service("vpn", on("n3"), mounts=""), service(keys=JOINS)))
    assert cluster.adopted() == ["n3"]


def test_service_that_shares_a_volume_with_a_dependent_suits_the_whole_group() -> None:
    cluster, reader = Cluster(), service("reader", mounts="data:ro")
    cluster.apply(stack(service("vpn", on("n3"), mounts=""), service(keys=JOINS), reader))
    assert cluster.nodes_of("reader") == ["n3"]


@pytest.mark.parametrize(
    ("deploy", "nodes"), [("replicas: 3", ["n1"] * 3), (SPREAD, ["n1", "n2", "n3"])]
)
def test_members_that_share_a_volume_spread_only_on_request(deploy: str, nodes: list[str]) -> None:
    cluster = Cluster()
    cluster.apply(stack(service("vpn", deploy), service(deploy="replicas: 3", keys=JOINS)))
    root, view = cluster.service("shop_vpn"), cluster.tables
    tasks = [
        task(f"t{slot}", service_id=root.id, service_name=root.name, slot=slot)
        for slot in (1, 2, 3)
    ]
    loads = loads_by_node({node.id: node for node in view.all(Node)})
    placed = place(tasks, loads, RequirementsReader(view).read, VolumeLocations((), loads))
    assert [result.node_id for result in placed] == nodes


def with_group_on_n1(constraint: str = "") -> Cluster:
    cluster = Cluster()
    cluster.apply(stack(service("vpn", constraint, "conf"), service(keys=JOINS)))
    assert cluster.nodes_of("vpn") + cluster.nodes_of("db") == ["n1", "n1"]
    for name in NODES:
        cluster.change_node(name, "description.address", "10.0.0.1")
        cluster.change_node(name, "description.attributes", ((PEER_PORT_ATTRIBUTE, "7400"),))
    return cluster


def test_move_takes_the_volumes_of_all_members_to_a_node_that_suits_them_all() -> None:
    cluster = with_group_on_n1("placement: {constraints: [node.hostname != n2]}")
    request = MoveVolumesRequest(request_id="r")
    move = api.build_move(cluster.tables, cluster.volume(), NodeId("n1"), request)
    assert move.names == ("shop_conf", "shop_data")
    problem = planning.find_problem(cluster.tables, replace(move, target_id=NodeId("n2")))
    assert problem.startswith("shop_vpn.1 cannot run on node n2: scheduling constraints")
    assert api.choose_target(cluster.tables, move, {NodeId("n1")}).target_id == "n3"


def test_lost_volumes_of_members_are_restored_together_where_the_group_can_run() -> None:
    cluster = with_group_on_n1("placement: {constraints: [node.hostname != n2]}")
    for name, user in (("shop_conf", "shop_vpn"), ("shop_data", "shop_db")):
        lost = lost_with("gone", user, 1)
        cluster.tables.put(replace(cluster.volume(name), ledger=build_ledger(lost)))
    (copies,) = find_groups(cluster.tables)
    assert [copy.volume.name for copy in copies] == ["shop_conf", "shop_data"]
    db = cluster.service("shop_db")
    waiting = task(service_id=db.id, service_name=db.name, revision=db.task_revision)
    rejections = find_rejections(cluster.tables, [waiting])
    assert {node_id for node_id, why in rejections.items() if why is None} == {"n1", "n3"}


def test_rebalancing_leaves_a_group_with_the_reason() -> None:
    cluster = Cluster()
    cluster.apply(stack(service("vpn", mounts=""), service(mounts="", keys=JOINS)))
    for name in ("shop_vpn", "shop_db"):
        snapshot = read_snapshot(cluster.tables, cluster.service(name), 0)
        assert find_obstacle(cluster.tables, snapshot) == "it shares namespaces with other services"


def test_plan_and_autoscaler_count_the_capacity_of_whole_instances() -> None:
    cluster = Cluster()
    cpus = next(iter(cluster.tables.all(Node))).description.cpu_nano * 0.3 / 1e9
    deploy = f"replicas: 4, resources: {{reservations: {{cpus: '{cpus}'}}}}"
    group = stack(service("vpn", deploy, mounts=""), service("db", deploy, mounts="", keys=JOINS))
    request = PlanStackRequest(deploy=DeployStackRequest(request_id="r", spec=group))
    plan = plan_stack(Transaction(cluster.tables, 0), request, cluster.new_id)
    assert [(item.tasks, item.unplaced) for item in plan.services] == [(4, 1), (4, 1)]
    assert "shop_db: insufficient resources on 3 nodes" in plan.services[0].problem
    cluster.apply(replace(group, services=tuple(replace(s, replicas=0) for s in group.services)))
    search = CapacitySearch(cluster.tables, cluster.service("shop_db"), 4)
    while not search.is_finished:
        search.fill_next_node()
    assert search.replicas == 3
    assert "shop_db: insufficient resources on 3 nodes" in search.limit
