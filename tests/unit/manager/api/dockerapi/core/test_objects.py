"""Tests for converting rows to Docker objects, and for the cache keys of those objects."""

from __future__ import annotations

import base64
from typing import Any

import msgspec
import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import load_der_public_key

from skep.domain.base import SECOND_NS, ClusterId, NetworkId, NodeId, pairs, replace
from skep.domain.rows.authority import Authority, JoinKey
from skep.domain.rows.nodes import Availability, Node, NodeState
from skep.domain.rows.objects import Config, Network, Secret, Service, Task, Volume
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.jobs import JobStatus, RunState, Schedule
from skep.domain.spec.service import EndpointMode, NetworkSpec, ServiceMode
from skep.identity.certificates import new_root
from skep.manager.api.dockerapi.core import objects
from skep.manager.api.dockerapi.core.cluster import info_object, swarm_object, version_object
from skep.manager.api.dockerapi.core.facts import Facts
from skep.manager.api.dockerapi.core.networks import network_object, with_prefix_length
from skep.manager.api.dockerapi.core.nodes import node_index, node_object, removed_node_object
from skep.manager.api.dockerapi.core.objects import config_or_secret_object
from skep.manager.api.dockerapi.core.services import service_object, service_status, spec_index
from skep.manager.api.dockerapi.core.tasks import task_object
from skep.manager.database.store.core.tables import KINDS
from tests.unit.manager.api.dockerapi.core.cluster import FACTS, SmallCluster, as_json, spec
from tests.unit.manager.build import service_spec, task

CONVERTERS = objects.converters(lambda: FACTS)


@pytest.fixture
def cluster() -> SmallCluster:
    return SmallCluster()


def test_service(cluster: SmallCluster) -> None:
    obj = as_json(service_object(cluster.tables, cluster.service()))
    assert obj["Spec"]["TaskTemplate"]["Networks"] == [{"Target": "id-front", "Aliases": ["www"]}]
    assert obj["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"]
    assert obj["Spec"]["Mode"] == {"Replicated": {"Replicas": 2}}
    assert obj["Spec"]["Labels"] == {"tier": "front"}
    assert obj["Endpoint"]["VirtualIPs"] == [{"NetworkID": "id-front", "Addr": "10.0.1.2/24"}]
    assert [port["PublishedPort"] for port in obj["Endpoint"]["Ports"]] == [8080, 8081]
    assert obj["CreatedAt"].startswith("1970-01-01T00:00:00.")
    assert obj["CreatedAt"][-1] == "Z"
    assert "PreviousSpec" not in obj
    assert "UpdateStatus" not in obj


def test_virtual_ips_are_omitted_in_relay_plane() -> None:
    cluster = SmallCluster(plane="relay")
    assert (
        "VirtualIPs" not in as_json(service_object(cluster.tables, cluster.service()))["Endpoint"]
    )


def test_service_without_virtual_address(cluster: SmallCluster) -> None:
    cluster.update(spec(endpoint_mode=EndpointMode.DNSRR, ports=()))
    obj = as_json(service_object(cluster.tables, cluster.service()))
    assert "VirtualIPs" not in obj["Endpoint"]
    assert obj["Spec"]["EndpointSpec"]["Mode"] == "dnsrr"


def test_updated_service_has_its_previous_spec(cluster: SmallCluster) -> None:
    cluster.update(replace(spec(), task=replace(spec().task, force_update=1)))
    obj = as_json(service_object(cluster.tables, cluster.service()))
    assert obj["PreviousSpec"]["TaskTemplate"]["ForceUpdate"] == 0
    assert obj["Spec"]["TaskTemplate"]["ForceUpdate"] == 1
    assert obj["UpdateStatus"]["State"] == "updating"


def test_blocked_update_says_what_it_waits_for(cluster: SmallCluster) -> None:
    cluster.update(replace(spec(), task=replace(spec().task, force_update=1)))
    cluster.change(cluster.service(), budget_wait="waiting to stop web.1")
    status = as_json(service_object(cluster.tables, cluster.service()))["UpdateStatus"]
    assert (status["State"], status["Message"]) == ("updating", "waiting to stop web.1")


def test_update_status_is_shown_until_next_change(cluster: SmallCluster) -> None:
    cluster.update(replace(spec(), task=replace(spec().task, force_update=1)))
    service = cluster.service()
    assert service.update is not None
    done = replace(
        service.update, state=UpdateState.ROLLBACK_COMPLETED, finished_at_ns=service.updated_at_ns
    )
    cluster.change(service, update=done)
    obj = as_json(service_object(cluster.tables, cluster.service()))
    assert obj["UpdateStatus"]["State"] == "rollback_completed"
    cluster.update(replace(cluster.service().spec, replicas=3))
    assert "UpdateStatus" not in as_json(service_object(cluster.tables, cluster.service()))
    # A paused update still needs the operator's attention.
    cluster.change(cluster.service(), update=replace(done, state=UpdateState.PAUSED))
    assert "UpdateStatus" in as_json(service_object(cluster.tables, cluster.service()))


def test_service_version_changes_only_with_spec(cluster: SmallCluster) -> None:
    before = spec_index(cluster.tables, cluster.service())
    cluster.change(cluster.service(), image_problem="no answer")
    assert spec_index(cluster.tables, cluster.service()) == before
    cluster.update(spec(replicas=3))
    assert spec_index(cluster.tables, cluster.service()) > before


def test_service_status(cluster: SmallCluster) -> None:
    status = cluster.task().status
    cluster.change(cluster.task(), status=replace(status, is_healthy=False))
    counts = service_status(cluster.tables, cluster.service())
    assert counts == {"RunningTasks": 1, "DesiredTasks": 2, "CompletedTasks": 0}


def test_job(cluster: SmallCluster) -> None:
    cluster.create(service_spec("sum", mode=ServiceMode.REPLICATED_JOB, replicas=3))
    job = cluster.service("sum")
    row = task("j1", TaskState.COMPLETE, service_id=job.id, slot=0, run=1)
    cluster.transact(lambda tx: tx.create(row))
    obj = as_json(service_object(cluster.tables, job))
    assert obj["JobStatus"]["JobIteration"] == {"Index": 1}
    assert obj["Spec"]["Mode"]["ReplicatedJob"]["TotalCompletions"] == 3
    task_obj = as_json(task_object(cluster.tables, cluster.task("j1")))
    assert task_obj["JobIteration"] == {"Index": 1}
    assert task_obj["DesiredState"] == "complete"
    assert "Slot" not in task_obj
    counts = service_status(cluster.tables, job)
    assert counts == {"RunningTasks": 0, "DesiredTasks": 3, "CompletedTasks": 1}
    assert job.job is not None
    completed_run = replace(job.job.runs[-1], state=RunState.COMPLETE, completed=3)
    completed_job = replace(job, job=JobStatus(runs=(completed_run,)))
    assert service_status(cluster.tables, completed_job)["CompletedTasks"] == 3


def test_scheduled_job_has_no_iteration_before_first_run(cluster: SmallCluster) -> None:
    schedule = Schedule(cron="0 3 * * *")
    cluster.create(service_spec("night", mode=ServiceMode.REPLICATED_JOB, schedule=schedule))
    obj = as_json(service_object(cluster.tables, cluster.service("night")))
    assert obj["JobStatus"] == {"JobIteration": {}}


def test_task(cluster: SmallCluster) -> None:
    obj = as_json(task_object(cluster.tables, cluster.task()))
    assert (obj["Slot"], obj["NodeID"], obj["DesiredState"]) == (1, "n1", "running")
    assert obj["Status"]["State"] == "running"
    assert obj["Status"]["PortStatus"]["Ports"][0]["PublishedPort"] == 8081
    assert obj["Status"]["ContainerStatus"]["PID"] == 77
    networks = {
        attachment["Network"]["ID"]: attachment["Addresses"]
        for attachment in obj["NetworksAttachments"]
    }
    assert networks == {"id-front": ["10.0.1.3/24"], "id-ingress": ["10.255.0.3/16"]}


def test_task_in_relay_plane_has_loopback_address() -> None:
    cluster = SmallCluster(plane="relay")
    attachment = as_json(task_object(cluster.tables, cluster.task()))["NetworksAttachments"][0]
    assert attachment["Addresses"] == ["127.1.16.3/8"]


def test_task_shows_spec_of_its_own_revision(cluster: SmallCluster) -> None:
    cluster.update(replace(spec(), task=replace(spec().task, force_update=1)))
    assert as_json(task_object(cluster.tables, cluster.task()))["Spec"]["ForceUpdate"] == 0


@pytest.mark.parametrize(
    ("changes", "state"),
    [
        ({"lost_at_ns": 7}, "orphaned"),
        ({"status": {"is_healthy": False}}, "starting"),
        ({"status": {"state": TaskState.FAILED}, "lost_at_ns": 7}, "failed"),
    ],
)
def test_task_state(cluster: SmallCluster, changes: dict[str, Any], state: str) -> None:
    row = cluster.task()
    status = replace(row.status, **changes.pop("status", {}))
    obj = as_json(task_object(cluster.tables, replace(row, status=status, **changes)))
    assert obj["Status"]["State"] == state


def test_pending_task(cluster: SmallCluster) -> None:
    row = task("t9", TaskState.PENDING, DesiredState.READY, service_id=cluster.service().id)
    row = replace(row, status=replace(row.status, error="no suitable node"), slot=4)
    obj = as_json(task_object(cluster.tables, row))
    assert "NodeID" not in obj
    assert "NetworksAttachments" not in obj
    assert obj["Status"]["Err"] == "no suitable node"
    assert obj["DesiredState"] == "ready"


def test_task_of_a_global_service_has_no_slot(cluster: SmallCluster) -> None:
    row = replace(cluster.task(), pinned_node_id=NodeId("n1"))
    assert "Slot" not in as_json(task_object(cluster.tables, row))
    # The Docker CLI waits for the nodes of the first tasks that it sees.
    waiting = replace(row, node_id=None)
    assert as_json(task_object(cluster.tables, waiting))["NodeID"] == "n1"


def test_task_outlives_its_service(cluster: SmallCluster) -> None:
    obj = as_json(task_object(cluster.tables, task("t9", service_id="gone")))
    assert obj["Spec"]["ContainerSpec"]["Image"]


def test_nodes(cluster: SmallCluster) -> None:
    nodes = {row.name: node_object(cluster.tables, row, FACTS) for row in cluster.tables.all(Node)}
    assert [name for name, obj in nodes.items() if "ManagerStatus" in obj] == ["m1", "m2"]
    assert nodes["m2"]["ManagerStatus"] == {
        "Leader": True,
        "Reachability": "reachable",
        "Addr": "10.9.0.2:7400",
    }
    assert "Leader" not in nodes["m1"]["ManagerStatus"]
    assert nodes["m1"]["Status"] == {"State": "ready", "Addr": "10.9.0.1"}
    # This manager runs no tasks.
    assert nodes["m1"]["Spec"]["Availability"] == "drain"
    assert nodes["m1"]["Description"]["Engine"]["EngineVersion"] == "skep 1.2.3"
    assert nodes["n1"]["Spec"] == {
        "Labels": {"zone": "a"},
        "Role": "worker",
        "Availability": "active",
    }


def test_root_certificate(cluster: SmallCluster) -> None:
    root = new_root(ClusterId("c1"), wall_ns=1_800_000_000 * SECOND_NS)
    key = JoinKey(id="j", secret=b"", certificate=b"")
    row = Authority(
        id="c1",
        certificate=root.certificate,
        key=root.key,
        roots=root.certificate,
        worker_join=key,
        manager_join=key,
    )
    cluster.transact(lambda tx: tx.create(row))
    info = swarm_object(cluster.tables, FACTS)["TLSInfo"]
    parsed = x509.load_pem_x509_certificate(info["TrustRoot"].encode())
    subject = base64.b64decode(info["CertIssuerSubject"])
    public = base64.b64decode(info["CertIssuerPublicKey"])
    assert subject == parsed.subject.public_bytes()
    assert load_der_public_key(public) == parsed.public_key()
    [node, *_] = cluster.tables.all(Node)
    assert node_object(cluster.tables, node, FACTS)["Description"]["TLSInfo"] == info


def test_node_version_changes_only_with_operator_settings(cluster: SmallCluster) -> None:
    def index() -> int:
        row = cluster.tables.get(Node, "n1")
        assert row is not None
        return node_index(cluster.tables, row)

    before = index()
    cluster.change(cluster.tables.get(Node, "n1"), state=NodeState.DOWN, message="silent")
    assert index() == before < 1 << 53
    cluster.change(cluster.tables.get(Node, "n1"), labels=pairs({"zone": "b"}))
    relabeled = index()
    cluster.change(cluster.tables.get(Node, "n1"), availability=Availability.PAUSE)
    assert len({before, relabeled, index()}) == 3


def test_removed_node_is_shown_while_tasks_reference_it(cluster: SmallCluster) -> None:
    cluster.transact(lambda tx: tx.remove(Node, "n1"))
    obj = removed_node_object(cluster.tables, "n1")
    assert obj is not None
    assert obj["Status"]["State"] == "down"
    assert removed_node_object(cluster.tables, "n7") is None


def test_network(cluster: SmallCluster) -> None:
    row = cluster.tables.get(Network, "id-front")
    assert row is not None
    obj = network_object(cluster.tables, row, verbose=True)
    assert obj["IPAM"]["Config"] == [{"Subnet": "10.0.1.0/24", "Gateway": "10.0.1.1"}]
    web = obj["Services"]["web"]
    assert web["VIP"] == "10.0.1.2"
    assert [endpoint["EndpointIP"] for endpoint in web["Tasks"]] == ["10.0.1.3", "10.0.1.4"]
    assert obj["Peers"] == [{"Name": "n1", "IP": "10.9.0.9"}]
    assert "Services" not in network_object(cluster.tables, row)


def test_expanded_network_has_multiple_subnets(cluster: SmallCluster) -> None:
    row = cluster.tables.get(Network, "id-front")
    assert row is not None
    expanded = replace(row, extra_subnets=("10.0.16.0/20",))
    obj = network_object(cluster.tables, expanded)
    assert [config["Subnet"] for config in obj["IPAM"]["Config"]] == ["10.0.1.0/24", "10.0.16.0/20"]
    assert with_prefix_length("10.0.1.3", expanded) == "10.0.1.3/24"
    assert with_prefix_length("10.0.17.3", expanded) == "10.0.17.3/20"


def test_config_includes_data_and_secret_does_not(cluster: SmallCluster) -> None:
    config, secret = cluster.tables.get(Config, "cfg"), cluster.tables.get(Secret, "sec")
    assert config is not None
    assert secret is not None
    assert config_or_secret_object(config)["Spec"] == {"Name": "motd", "Labels": {}, "Data": "aGk="}
    assert config_or_secret_object(secret)["Spec"] == {"Name": "key", "Labels": {}}


def test_stack_objects_have_docker_stack_label(cluster: SmallCluster) -> None:
    cluster.deploy(service_spec("shop_web"))
    obj = as_json(service_object(cluster.tables, cluster.service("shop_web")))
    assert obj["Spec"]["Labels"] == {"com.docker.stack.namespace": "shop"}


def test_cluster_and_info(cluster: SmallCluster) -> None:
    tokens = {"Worker": "w", "Manager": "m"}
    obj = swarm_object(cluster.tables, FACTS, tokens)
    assert obj["JoinTokens"] == tokens
    assert obj["Spec"]["EncryptionConfig"] == {"AutoLockManagers": False}
    swarm = info_object(cluster.tables, FACTS)["Swarm"]
    assert (swarm["Nodes"], swarm["Managers"], swarm["NodeID"]) == (4, 2, "m1")
    assert "JoinTokens" not in swarm["Cluster"]
    (worker, *_) = (node for node in cluster.tables.all(Node) if node.runs_tasks)
    cluster.change(worker, description=replace(worker.description, arch="x86_64"))
    version = version_object(cluster.tables, FACTS)
    assert (version["Version"], version["Arch"]) == ("1.2.3", "amd64")


def test_info_counts_the_containers_that_ps_lists(cluster: SmallCluster) -> None:
    failed = replace(cluster.task("t2").status, state=TaskState.FAILED)
    cluster.change(cluster.task("t2"), status=failed)
    info = info_object(cluster.tables, Facts(node_id="m1", kernel="6.1.0"))
    counts = ("Containers", "ContainersRunning", "ContainersPaused", "ContainersStopped")
    assert [info[name] for name in counts] == [2, 1, 0, 1]
    assert info["DriverStatus"] == info["SecurityOptions"] == info["Swarm"]["Warnings"] == []
    assert info["KernelVersion"] == "6.1.0"


# --------------------------------------------------------------------------------- cache keys


CHANGES: dict[str, Any] = {
    "task": lambda c: c.change(c.task(), lost_at_ns=7),
    "network": lambda c: c.change(c.tables.get(Network, "id-front"), subnet="10.0.0.0/16"),
    "scaled": lambda c: c.update(spec(replicas=5)),
    "updated": lambda c: c.update(replace(spec(), task=replace(spec().task, force_update=1))),
    "ports": lambda c: c.change(c.service(), ports=()),
    "plane": lambda c: [
        c.change(row, description=replace(row.description, plane="relay"))
        for row in list(c.tables.all(Node))
    ],
    "node": lambda c: c.change(c.tables.get(Node, "n1"), state=NodeState.DOWN),
    "recreated network": lambda c: c.transact(
        lambda tx: (
            tx.remove(Network, "id-front"),
            tx.create(Network(id=NetworkId("new"), name="front", spec=NetworkSpec(name="front"))),
        )
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("change", list(CHANGES))
def test_equal_keys_mean_equal_objects(cluster: SmallCluster, change: str) -> None:
    def snapshot() -> dict[tuple[str, str], tuple[Any, bytes]]:
        return {
            (KINDS[kind], row.id): (
                converter.key(cluster.tables, row),
                msgspec.json.encode(converter.to_object(cluster.tables, row)),
            )
            for kind, converter in CONVERTERS.items()
            for row in cluster.tables.all(kind)
        }

    before = snapshot()
    CHANGES[change](cluster)
    after = snapshot()
    stale = [id_ for id_ in before.keys() & after.keys() if _is_stale(before[id_], after[id_])]
    assert not stale
    assert before != after


def _is_stale(before: tuple[Any, bytes], after: tuple[Any, bytes]) -> bool:
    return before[0] == after[0] and before[1] != after[1]


def test_every_kind_has_a_converter() -> None:
    assert set(CONVERTERS) == {Service, Task, Node, Network, Config, Secret, Volume}
