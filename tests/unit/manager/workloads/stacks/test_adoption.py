"""Existing volumes are adopted by admins, and are never used or deleted by accident."""

from __future__ import annotations

import pytest

from skep.domain.base import SECOND_NS, ClusterId, VolumeId, replace
from skep.domain.identity import Caller, Identity, Role
from skep.domain.messages.control import (
    CreateServiceRequest,
    DeployStackRequest,
    RemoveRequest,
    UpdateServiceRequest,
)
from skep.domain.messages.files import RemoveRetainedCopyRequest
from skep.domain.messages.planning import PlanStackRequest
from skep.domain.messages.restores import RecoverVolumeRequest, RecoveryAction
from skep.domain.options.option import with_value
from skep.domain.principal import ADMIN_ONLY, CLUSTER_PRINCIPAL
from skep.domain.rows.nodes import BOOT_ATTRIBUTE, ENGINE_ATTRIBUTE, RemovedVolume
from skep.domain.spec.service import PROCESS, StackSpec
from skep.errors import CallError, Code
from skep.manager.api.control.core.planning import plan_stack
from skep.manager.api.control.core.services import create_service, update_service
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.restores.core.recovery import recover_volume
from skep.manager.workloads.resources.core.volumes import remove_retained_copy, remove_volume
from skep.manager.workloads.stacks.core import previews
from tests.unit.manager.workloads.stacks.existing_volumes import NODES, Cluster, on, service, stack

ANNA = Caller(
    identity=Identity(cluster_id=ClusterId("c"), role=Role.DEPLOYER, name="anna"),
    serial="1",
    expires_at_ns=1,
)
GLOBAL, SPREAD = "mode: global", "replicas: 3, placement: {max_replicas_per_node: 1}"
EXTERNAL = "{external: true, name: shop_data}"


@pytest.mark.slow
@pytest.mark.parametrize("deploy", ["", "replicas: 0", "replicas: 3"])
@pytest.mark.parametrize("mount", ["data", "data:ro"])
def test_service_runs_where_its_volume_is(deploy: str, mount: str) -> None:
    cluster, count = Cluster("n3"), 3 if "3" in deploy else 1
    notes = cluster.apply(stack(service(deploy=deploy, mounts=mount)))
    assert (
        notes == "note: shop_db: adopted the existing volume shop_data on node n3, and runs there"
    )
    assert cluster.nodes_of(count=count) == ["n3"] * count
    assert cluster.apply(stack(service(deploy=deploy, mounts=mount))) == ""


def test_plan_reports_the_adoption() -> None:
    cluster, deploy = Cluster("n3"), DeployStackRequest(request_id="r", spec=stack())
    tx, request = Transaction(cluster.tables, 0), PlanStackRequest(deploy=deploy)
    plan = plan_stack(tx, request, cluster.new_id, survey=cluster.survey(deploy))
    assert "shop_data on node n3" in plan.path_notes[0]


def test_service_create_and_update_adopt() -> None:
    cluster = Cluster("n3")
    spec = with_value(stack().services[0], "task.networks", ())
    created = cluster.submit(create_service, CreateServiceRequest(request_id="r", spec=spec))
    assert "shop_data on node n3" in created.notes[0]
    assert cluster.service("shop_db").notes == ()
    cluster.put("shop_logs", "n3")
    spec = with_value(stack(service(mounts="data logs")).services[0], "task.networks", ())
    request = UpdateServiceRequest(request_id="r", ref=spec.name, spec=spec)
    assert "shop_logs on node n3" in cluster.submit(update_service, request).notes[0]


@pytest.mark.parametrize(
    "services", [(service(),), (service(deploy="replicas: 2"), service("web", mounts="data:ro"))]
)
def test_several_copies_need_a_constraint(services: tuple[str, ...]) -> None:
    cluster = Cluster("n2", "n3")
    message = cluster.reject(stack(*services))
    assert "exists on nodes n2, n3" in message
    assert "'node.hostname == n2'" in message
    cluster.apply(stack(service(deploy=on("n3")), *services[1:]))
    assert (cluster.nodes_of(), cluster.adopted()) == (["n3"], ["n3"])


def test_copy_with_files_is_preferred_to_an_empty_one() -> None:
    cluster = Cluster("n3")
    cluster.put("shop_data", "n1", "n2", is_empty=True)
    assert "only on node n3" in cluster.reject(stack(service(deploy=on("n1"))))
    cluster.apply(stack())
    assert cluster.nodes_of() == ["n3"]


def test_empty_copy_does_not_override_a_constraint() -> None:
    cluster = Cluster()
    cluster.put("shop_data", "n3", is_empty=True)
    assert cluster.apply(stack(service(deploy=on("n2")))) == ""
    assert cluster.nodes_of() == ["n2"]


@pytest.mark.parametrize("deploy", ["", GLOBAL])
def test_running_container_stops_the_deploy(deploy: str) -> None:
    cluster = Cluster()
    cluster.put("shop_data", "n2", foreign_user="shop-db-1", is_empty=True)
    assert "on node n2 by container shop-db-1" in cluster.reject(stack(service(deploy=deploy)))


def test_container_that_took_over_a_stopped_services_volume_stops_the_deploy() -> None:
    cluster = Cluster("n2")
    cluster.apply(stack())
    cluster.disks["n2"].clear()
    cluster.put("shop_data", "n2", foreign_user="shop-db-1")
    assert "by container shop-db-1" in cluster.reject(stack())
    assert "warning: shop_db: volume shop_data is in use" in cluster.apply(stack(), rollback=True)


def test_services_with_a_copy_per_node_adopt_each() -> None:
    for deploy in (GLOBAL, SPREAD, "replicas: 3"):
        cluster = Cluster(*NODES)
        cluster.apply(stack(service(deploy=deploy)))
        assert cluster.adopted() == list(NODES)
    assert cluster.nodes_of(count=3) == list(NODES)
    assert "may differ" in Cluster(*NODES).reject(stack(service(deploy="replicas: 2")))


def test_spread_replicas_without_a_copy_are_named() -> None:
    cluster = Cluster("n2")
    assert "other nodes start with an empty volume" in cluster.apply(stack(service(deploy=SPREAD)))
    assert cluster.nodes_of() == ["n2"]


def test_slots_adopt_their_own_volumes() -> None:
    cluster, data = Cluster(), '{name: "pg-{{.Task.Slot}}"}'
    for name, node in (("pg-1", "n3"), ("pg-2", "n3"), ("pg-3", "n2")):
        cluster.put(name, node)
    cluster.apply(stack(service(deploy="replicas: 2"), data=data))
    assert "pg-3 on node n2" in cluster.apply(stack(service(deploy="replicas: 3"), data=data))
    assert cluster.nodes_of(count=3) == ["n3", "n3", "n2"]


def test_volume_that_is_named_after_its_node_is_adopted() -> None:
    cluster = Cluster()
    cluster.put("pg-n3", "n1", "n3")
    cluster.apply(stack(data='{name: "pg-{{.Node.Hostname}}"}'))
    assert (cluster.nodes_of(), cluster.adopted("pg-n3")) == (["n3"], ["n3"])


def test_services_that_share_a_new_volume_follow_the_adopted_one() -> None:
    cluster = Cluster("n3")
    cluster.apply(stack(service("app", mounts="logs"), service(mounts="data logs")))
    assert cluster.nodes_of("app") + cluster.nodes_of() == ["n3", "n3"]


@pytest.mark.parametrize(
    "services",
    [
        (service(mounts="data logs"),),
        (service(mounts="data conf"), service("web", mounts="conf logs")),
    ],
)
def test_volumes_on_different_nodes_stop_the_deploy(services: tuple[str, ...]) -> None:
    cluster = Cluster("n3")
    cluster.put("shop_logs", "n2")
    message = cluster.reject(stack(*services))
    assert "shop_data is on node n3" in message
    assert "shop_logs is on node n2" in message


def test_services_with_exclusive_constraints_adopt_separate_copies() -> None:
    cluster = Cluster("n2", "n3")
    cluster.apply(stack(service(deploy=on("n3")), service("web", on("n2"))))
    assert cluster.nodes_of() + cluster.nodes_of("web") == ["n3", "n2"]


def test_copies_of_a_global_reader_remain_ambiguous() -> None:
    cluster, agent = Cluster("n2", "n3"), service("agent", GLOBAL, "data:ro")
    cluster.apply(stack(agent))
    assert "exists on nodes n2, n3" in cluster.reject(stack(agent, service()))


def test_nodes_that_share_an_engine_have_one_copy() -> None:
    cluster = Cluster(*NODES)
    for name in NODES:
        attributes = ((BOOT_ATTRIBUTE, "boot"), (ENGINE_ATTRIBUTE, "engine"))
        cluster.change_node(name, "description.attributes", attributes)
    assert "on node n1, and runs there" in cluster.apply(stack())


def test_volume_that_awaits_deletion_is_not_adopted() -> None:
    cluster = Cluster("n3")
    removed = RemovedVolume(id=VolumeId("old"), name="shop_data", principal=CLUSTER_PRINCIPAL)
    cluster.change_node("n3", "removed_volumes", (removed,))
    assert cluster.apply(stack()) == ""


def test_files_that_the_service_cannot_mount_are_named() -> None:
    cluster = Cluster()
    cluster.put("shop_data", "n2", engine=PROCESS)
    assert "on node n2, but only services with engine 'process'" in cluster.apply(stack())
    spec = with_value(stack().services[0], "name", "Shop_db")
    mount = replace(spec.task.run.mounts[0], source="Shop_data")
    spec = replace(with_value(spec, "task.run.mounts", (mount,)), labels=())
    spec = with_value(spec, "task.networks", ())
    notes = Cluster("n2").apply(StackSpec(name="Shop", services=(spec,)))
    assert "shop_data has files on node n2, but it belongs to the stack name shop" in notes


@pytest.mark.parametrize(
    ("volume", "holders", "outcome"),
    [
        ("", "n2", "use shop_data-N instead"),
        ("", "n1 n2 n3", "use shop_data-N instead"),
        ("{name: shop_data}", "n2", "start other members without it"),
        ("{name: shop_data}", "n1 n2 n3", ""),
        ("", "", ""),
    ],
)
def test_members_do_not_ignore_an_existing_volume(volume: str, holders: str, outcome: str) -> None:
    cluster = Cluster(*holders.split())
    spec = stack(service(deploy="replicas: 3", keys="x-members: true"), data=volume)
    if outcome:
        assert f"but the service would {outcome}" in cluster.reject(spec)
    else:
        assert ("adopted" in cluster.apply(spec)) == bool(holders)


def test_silent_node_causes_a_warning_and_a_row_for_its_report() -> None:
    cluster = Cluster()
    cluster.silent.add("n3")
    notes = cluster.apply(stack(service(deploy="replicas: 0")))
    assert notes.startswith("warning: node n3 did not respond, and may have data in shop_data")
    cluster.report_unknown("n3")
    assert "adopted the existing volume shop_data on node n3" in cluster.apply(stack())


def test_unknown_copy_is_not_adopted_in_place_of_recorded_data() -> None:
    cluster = Cluster()
    cluster.apply(stack())
    assert cluster.nodes_of() == ["n1"]
    cluster.report_unknown("n3")
    assert cluster.apply(stack()) == ""
    assert cluster.nodes_of() == ["n1"]


@pytest.mark.parametrize(("deploy", "node"), [(on("n3"), ""), (GLOBAL, "n3")])
def test_no_task_is_placed_on_an_unknown_copy(deploy: str, node: str) -> None:
    cluster = Cluster()
    cluster.silent.add("n3")
    cluster.caller = ANNA
    cluster.apply(stack(service(deploy=deploy)))
    assert "n3 has not reported" in cluster.schedule(node=node).explanation
    cluster.report_unknown("n3")
    assert "n3 has an unknown copy" in cluster.schedule(node=node).explanation
    cluster.caller = None
    cluster.apply(stack(service(deploy=deploy)))
    assert cluster.schedule(node=node).node_id == "n3"


def test_slot_that_was_placed_before_its_node_reported_adopts() -> None:
    cluster = Cluster()
    cluster.apply(stack())
    assert cluster.nodes_of() == ["n1"]
    cluster.put("shop_data", "n1")
    assert "adopted the existing volume shop_data on node n1" in cluster.apply(stack())
    assert len(cluster.volume().ledger.usable) == 1


def test_only_admins_use_or_delete_an_unknown_copy() -> None:
    cluster = Cluster()
    cluster.apply(stack())
    cluster.schedule()
    cluster.report_unknown("n3")
    switch = RecoverVolumeRequest(
        action=RecoveryAction.EXISTING, request_id="r", ref="shop_data", node="n3"
    )
    removal = RemoveRetainedCopyRequest(request_id="r", ref="shop_data", copy="n3")
    tx = Transaction(cluster.tables, 0)
    tx.caller = ANNA
    with pytest.raises(CallError, match="only admins"):
        recover_volume(tx, switch, str, cluster.survey(switch))
    with pytest.raises(CallError, match="only admins"):
        remove_retained_copy(tx, removal)
    cluster.transact(lambda tx: recover_volume(tx, switch, str, cluster.survey(switch)))
    assert cluster.nodes_of() == ["n3"]
    assert [copy.node_id for copy in cluster.volume().ledger.old_copies] == ["n1"]


def test_external_volume_must_exist() -> None:
    cluster, spec = Cluster(), stack(data=EXTERNAL)
    assert "external volume shop_data not found" in cluster.reject(spec)
    cluster.silent.add("n3")
    assert "node n3 did not respond" in cluster.reject(spec)
    assert "node n3 did not respond" in cluster.create_volume()
    cluster.apply(spec)


def test_empty_external_volume_is_used_where_it_is() -> None:
    cluster = Cluster()
    cluster.put("shop_data", "n2", "n3", is_empty=True)
    assert "only on nodes n2, n3" in cluster.reject(stack(service(deploy=on("n1")), data=EXTERNAL))
    cluster.apply(stack(data=EXTERNAL))
    assert cluster.nodes_of() == ["n2"]


def test_definitions_of_one_nfs_volume_are_not_separate_copies() -> None:
    cluster = Cluster()
    cluster.put("shop_data", "n2", "n3", is_remote=True)
    cluster.apply(stack(data=EXTERNAL))
    assert cluster.nodes_of() == ["n2"]


def test_volume_create_adopts() -> None:
    assert Cluster().create_volume() == ""
    with pytest.raises(CallError, match="exists on nodes n2, n3"):
        Cluster("n2", "n3").create_volume()
    cluster = Cluster("n3")
    assert cluster.create_volume() == "note: adopted the existing volume shop_data on node n3"
    assert "only on node n3" in cluster.reject(stack(service(deploy=on("n1"))))
    cluster.apply(stack())
    assert [(at.service_name, at.node_id) for at in cluster.volume().ledger.usable] == [
        ("shop_db", "n3")
    ]


def test_row_without_data_adopts() -> None:
    cluster = Cluster()
    cluster.create_volume()
    cluster.put("shop_data", "n3")
    cluster.apply(stack())
    assert cluster.nodes_of() == ["n3"]


@pytest.mark.parametrize("deploy", ["", GLOBAL, on("n1"), "replicas: 0"])
def test_deployers_and_previews_never_adopt(deploy: str) -> None:
    cluster, spec = Cluster(), stack(service(deploy=deploy))
    cluster.put("shop_data", "n3", foreign_user="secret")
    messages = [cluster.reject(spec, lifetime_ns=SECOND_NS)]
    cluster.caller = ANNA
    messages.append(cluster.reject(spec))
    for message in messages:
        assert "cannot adopt" in message
        assert "secret" not in message
        assert "n3" not in message


def test_deployer_continues_with_a_volume_that_an_admin_adopted() -> None:
    cluster = Cluster("n3")
    cluster.apply(stack())
    cluster.caller = ANNA
    cluster.apply(stack(service(keys="command: new")))
    assert cluster.nodes_of() == ["n3"]


@pytest.mark.parametrize("data", ["{name: bank_data}", "{name: bank_data, external: true}"])
def test_deployer_does_not_learn_which_other_volumes_exist(data: str) -> None:
    cluster = Cluster()
    cluster.put("bank_data", "n3")
    cluster.silent.add("n1")
    cluster.caller = ANNA
    with pytest.raises(CallError) as caught:
        cluster.apply(stack(data=data))
    assert caught.value.code is Code.PERMISSION_DENIED


def test_deployer_does_not_learn_which_service_writes_to_a_volume() -> None:
    def in_bank(data: str) -> StackSpec:
        writer = stack(data=data).services[0]
        writer = replace(writer, name="bank_ledger", task=replace(writer.task, networks=()))
        return StackSpec(name="bank", services=(replace(writer, labels=()),))

    cluster = Cluster()
    cluster.apply(in_bank("{name: bank_data}"))
    assert "second instance of service 'bank_ledger'" in cluster.reject(
        stack(data="{name: bank_data}")
    )
    cluster.caller = ANNA
    with pytest.raises(CallError) as caught:
        cluster.apply(stack(data="{name: bank_data}"))
    assert caught.value.code is Code.PERMISSION_DENIED

    cluster = Cluster()
    cluster.apply(stack(service(mounts="data")))
    cluster.apply(stack(service(mounts="logs")))
    cluster.apply(in_bank("{name: shop_data}"))
    cluster.caller = ANNA
    assert "second instance of another service" in cluster.reject(stack())


def test_stack_owns_only_the_volumes_that_it_created() -> None:
    cluster, db = Cluster("n3"), service(mounts="data logs")
    cluster.apply(stack(db))
    cluster.schedule()
    assert not cluster.volume().is_stack_owned
    assert cluster.volume("shop_logs").is_stack_owned
    cluster = Cluster()
    cluster.apply(stack())
    cluster.schedule()
    cluster.apply(stack(data=EXTERNAL))
    assert not cluster.volume().is_stack_owned


def test_preview_does_not_take_over_an_adopted_volume_of_a_removed_stack() -> None:
    cluster = Cluster("n3")
    cluster.apply(stack())
    request = DeployStackRequest(request_id="r", spec=stack(), lifetime_ns=SECOND_NS)
    with pytest.raises(CallError, match="holds the data of a removed stack"):
        previews.check(cluster.tables, None, request)


def test_removing_a_volume_leaves_its_unknown_copies() -> None:
    cluster = Cluster("n1")
    cluster.create_volume()
    cluster.report_unknown("n3")
    request = RemoveRequest(request_id="r", ref="shop_data")
    assert cluster.transact(lambda tx: remove_volume(tx, request)).nodes == ("n1",)


def test_adopted_volume_is_restricted_if_only_its_node_knows_that_it_is_admin_only() -> None:
    cluster = Cluster()
    cluster.put("shop_data", "n2", is_admin_only=True)
    cluster.apply(stack(service(deploy="replicas: 0"), data=EXTERNAL))
    assert cluster.volume().restriction == ADMIN_ONLY
