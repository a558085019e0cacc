"""Tests for converting Docker request bodies to Skep specs."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import pairs, replace
from skep.domain.messages.execution import ExecSpec, TerminalSize
from skep.domain.options.docker import service_from_docker
from skep.domain.rows.nodes import Availability, Node, NodeRole
from skep.domain.rows.objects import Config, UnlockKey
from skep.domain.spec.container import ContainerSpec
from skep.domain.spec.service import NetworkSpec
from skep.domain.spec.storage import ConfigSpec
from skep.errors import Rejected
from skep.manager.api.dockerapi.core import requests
from skep.manager.api.dockerapi.core.cluster import cluster_spec
from skep.manager.api.dockerapi.core.requests import NodeChange, SwarmChange
from tests.unit.manager.api.dockerapi.core.cluster import SmallCluster, spec
from tests.unit.manager.build import service_spec

# The body that the Docker CLI sends.
NETWORK = {
    "Name": "back",
    "Driver": "overlay",
    "Scope": "",
    "IPAM": {"Driver": "default", "Options": {}, "Config": []},
    "Internal": False,
    "Attachable": False,
    "Ingress": False,
    "ConfigOnly": False,
    "ConfigFrom": None,
    "Options": {},
    "Labels": {},
    "CheckDuplicate": True,
}


def network(**changes: Any) -> NetworkSpec:
    return requests.network_spec({**NETWORK, **changes})


def test_cluster_without_container_engine_runs_processes() -> None:
    container = {"Args": ["a"], "Init": False, "Labels": {"com.docker.stack.namespace": "shop"}}
    posted = service_from_docker({"Name": "x", "TaskTemplate": {"ContainerSpec": container}})
    for engine in ("process", "docker"):
        cluster = SmallCluster()
        for node in tuple(cluster.tables.all(Node)):
            cluster.change(node, description=replace(node.description, engines=(engine,)))
        task = requests.spec_for_new_service(cluster.tables, posted).task
        assert task.engine == engine
        # The Docker CLI adds these container settings.
        is_bare = task.run.container == ContainerSpec()
        assert is_bare is (engine == "process")


def test_engine_outage_does_not_turn_containers_into_processes() -> None:
    cluster = SmallCluster()
    attributes = (("docker", "cannot start containers on this node: it is being restarted"),)
    for node in tuple(cluster.tables.all(Node)):
        description = replace(node.description, engines=("process",), attributes=attributes)
        cluster.change(node, description=description)
    posted = service_from_docker({"Name": "x"})
    assert requests.spec_for_new_service(cluster.tables, posted) == posted


def test_network() -> None:
    assert network() == requests.network_spec({"name": "back"}) == NetworkSpec(name="back")
    parsed = network(
        IPAM={"Config": [{"Subnet": "10.70.0.0/24", "Gateway": "10.70.0.9"}]},
        Attachable=True,
        Internal=True,
        Options={"encrypted": "", "mtu": "1400"},
        Labels={"a": "b"},
    )
    assert parsed == NetworkSpec(
        name="back",
        subnet="10.70.0.0/24",
        gateway="10.70.0.9",
        is_attachable=True,
        is_internal=True,
        is_encrypted=True,
        labels=pairs({"a": "b"}),
        options=pairs({"mtu": "1400"}),
    )
    assert not network(Options={"encrypted": "false"}).is_encrypted
    assert network(Options={"encrypted": "yes"}).is_encrypted


@pytest.mark.parametrize(
    ("changes", "field"),
    [
        ({"Driver": "bridge"}, "Driver"),
        ({"Scope": "local"}, "Scope"),
        ({"Ingress": True}, "Ingress"),
        ({"ConfigOnly": True}, "ConfigOnly"),
        ({"ConfigFrom": {"Network": "x"}}, "ConfigFrom.Network"),
        ({"EnableIPv6": True}, "EnableIPv6"),
        ({"EnableIPv4": False}, "EnableIPv4"),
        ({"IPAM": {"Driver": "other"}}, "IPAM.Driver"),
        ({"IPAM": {"Options": {"a": "b"}}}, "IPAM.Options"),
        ({"IPAM": {"Config": [{"Subnet": "a"}, {"Subnet": "b"}]}}, "IPAM.Config"),
        ({"IPAM": {"Config": [{"Subnet": "a", "IPRange": "b"}]}}, "IPAM.Config[0].IPRange"),
        ({"Options": {"encrypted": "maybe"}}, "Options.encrypted"),
        ({"Labels": {"a": 1}}, "Labels"),
        ({"Name": 7}, "Name"),
    ],
)
def test_invalid_network_is_rejected(changes: dict[str, Any], field: str) -> None:
    with pytest.raises(Rejected) as caught:
        network(**changes)
    assert caught.value.field == field


def test_configs_and_secrets() -> None:
    body = {"Name": "x", "Labels": None, "Data": "+/8=\n", "Templating": {"Name": "golang"}}
    parsed = requests.config_spec(body)
    assert parsed == ConfigSpec(name="x", data=b"\xfb\xff", is_template=True)
    # Plain text can resemble URL-safe base64, or base64 without padding.
    for text in ("?", "foo_bar=", "text"[:3], "YQ==YQ=="):
        with pytest.raises(Rejected, match=r"^illegal base64 data"):
            requests.config_spec({**body, "Data": text})
    for bad, field in (({"Data": "?"}, "Data"), ({"Driver": {"Name": "vault"}}, "Driver")):
        with pytest.raises(Rejected) as caught:
            requests.secret_spec(bad)
        assert caught.value.field == field


def test_reposted_config_is_unchanged() -> None:
    """`docker stack deploy` posts every config again on each deploy, with the stack label."""
    config = SmallCluster().tables.get(Config, "cfg")
    assert config is not None
    same = replace(config.spec, labels=pairs({"com.docker.stack.namespace": "shop"}))
    assert requests.is_unchanged(replace(config, stack="shop"), same)
    assert requests.is_unchanged(config, replace(config.spec, data=b""))
    assert not requests.is_unchanged(config, same)
    assert not requests.is_unchanged(config, replace(config.spec, data=b"other"))


def test_normalize_spec_drops_implied_stack_label() -> None:
    cluster = SmallCluster()
    cluster.deploy(service_spec("shop_web"))
    service = cluster.service("shop_web")
    label = pairs({"com.docker.stack.namespace": "shop"})
    posted = replace(service.spec, labels=label)
    assert requests.normalize_spec(cluster.tables, posted, service) == service.spec
    # A new service can have any stack label.
    assert requests.normalize_spec(cluster.tables, posted).labels == label
    assert requests.normalize_spec(cluster.tables, spec()) == spec()


def node_change(name: str, **body: Any) -> NodeChange:
    node = SmallCluster().tables.get(Node, name)
    assert node is not None
    return requests.node_change(node, body)


def test_node() -> None:
    same = {"Labels": {"zone": "a"}, "Role": "worker", "Availability": "active"}
    assert node_change("n1", **same) == node_change("n1") == NodeChange()
    assert node_change("n1", labels={"x": "y"}) == NodeChange(
        labels_set=pairs({"x": "y"}), labels_removed=("zone",)
    )
    assert node_change("n1", Labels=None).labels_removed == ("zone",)
    assert node_change("n1", Role="manager").role is NodeRole.MANAGER
    assert node_change("n1", Availability="pause").availability is Availability.PAUSE


def test_manager_without_tasks_stays_drained() -> None:
    body = {"Labels": {"a": "b"}, "Role": "manager", "Availability": "drain"}
    assert node_change("m1", **body) == NodeChange(labels_set=pairs({"a": "b"}))
    with pytest.raises(Rejected, match="cannot run tasks"):
        node_change("m1", Availability="active")
    with pytest.raises(Rejected, match="must be one of manager, worker"):
        node_change("n1", Role="boss")


def test_cluster() -> None:
    cluster = SmallCluster()

    def change(**body: Any) -> SwarmChange:
        return requests.swarm_change(cluster.tables, {**cluster_spec(cluster.tables), **body})

    assert change() == SwarmChange()
    # docker-py sends this.
    partial = {"SnapshotInterval": None, "HeartbeatTick": 1}
    assert requests.swarm_change(cluster.tables, {"Raft": partial}) == SwarmChange()
    locked = {"AutoLockManagers": True}
    assert change(EncryptionConfig=locked) == SwarmChange(autolock=True)
    cluster.transact(lambda tx: tx.create(UnlockKey(id="unlock-key", key="k")))
    assert change(EncryptionConfig=locked) == SwarmChange()
    assert change(EncryptionConfig={"AutoLockManagers": False}).autolock is False
    with pytest.raises(Rejected, match="AutoLockManagers: must be true or false"):
        change(EncryptionConfig={"AutoLockManagers": "false"})
    assert change(CAConfig={"ForceRotate": 1}).rotation_count == 1
    with pytest.raises(Rejected, match=r"CAConfig\.ForceRotate: must be a non-negative integer"):
        change(CAConfig={"ForceRotate": "yes"})
    for history in (0, 9):
        with pytest.raises(Rejected, match=r"Orchestration\.TaskHistoryRetentionLimit: .* from 5"):
            change(Orchestration={"TaskHistoryRetentionLimit": history})
    with pytest.raises(Rejected, match=r"TaskDefaults\.LogDriver"):
        change(TaskDefaults={"LogDriver": {"Name": "syslog"}})


def test_exec_spec() -> None:
    body = {"Cmd": ["ls", "-l"], "Tty": True, "Env": ["A=1=2", "B"], "ConsoleSize": [40, 100]}
    assert requests.exec_spec(body) == ExecSpec(
        argv=("ls", "-l"),
        is_tty=True,
        env=(("A", "1=2"), ("B", "")),
        size=TerminalSize(rows=40, columns=100),
    )


@pytest.mark.parametrize(
    "changes",
    [
        {"Cmd": []},
        {"Cmd": "ls"},
        {"Env": [5]},
        {"ConsoleSize": ["", 5]},
        {"ConsoleSize": [70_000, 5]},
        {"ConsoleSize": 5},
        {"Privileged": True},
    ],
)
def test_invalid_exec_is_rejected(changes: dict[str, Any]) -> None:
    with pytest.raises(Rejected):
        requests.exec_spec({"Cmd": ["ls"], **changes})
