"""Tests of docker-py, which Ansible and most Python tools use."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from typing import Any

import pytest

from tests.clients.programs import load
from tests.clients.servers import Server
from tests.support.dockerd import BUSYBOX
from tests.support.local_cluster import eventually
from tests.support.suite import Unavailable

SETTLED_S = 60.0
IDLE = ["sleep", "10000"]


@pytest.fixture(scope="module")
def docker_py() -> Any:
    """The `docker` package."""
    try:
        return load("docker", "docker==7.2.0")
    except Unavailable as error:
        pytest.skip(str(error))


@pytest.fixture
def client(docker_py: Any, server: Server) -> Iterator[Any]:
    """A docker-py client. Objects left by the test are removed afterward."""
    client = docker_py.DockerClient(base_url=server.host)
    yield client
    for service in client.services.list():
        service.remove()
    for resource in (*client.configs.list(), *client.secrets.list()):
        resource.remove()
    client.close()


def running(service: Any) -> list[str]:
    """Return the IDs of the service's running tasks."""
    tasks = service.tasks({"desired-state": "running"})
    return [task["ID"] for task in tasks if task["Status"]["State"] == "running"]


def test_service_lifecycle(docker_py: Any, client: Any, server: Server) -> None:
    types = docker_py.types
    service = client.services.create(
        BUSYBOX,
        command=IDLE,
        name="web",
        labels={"tier": "front"},
        env=["A=1"],
        mode=types.ServiceMode("replicated", replicas=2),
        resources=types.Resources(mem_limit=64 << 20),
        restart_policy=types.RestartPolicy(condition="any", delay=1_000_000_000),
        healthcheck=types.Healthcheck(test=["CMD", "true"], interval=1_000_000_000),
        endpoint_spec=types.EndpointSpec(ports={8093: 80}),
    )
    eventually(lambda: len(running(service)) == 2, SETTLED_S)
    assert (service.name, service.version) == ("web", service.attrs["Version"]["Index"])
    assert service.attrs["Spec"]["Labels"] == {"tier": "front"}
    assert service.attrs["Endpoint"]["Ports"][0]["PublishedPort"] == 8093
    assert [item.name for item in client.services.list(filters={"name": "web"})] == ["web"]
    assert client.services.list(filters={"label": "tier=back"}) == []
    assert client.services.get(service.id[:12]).name == "web"
    counts = client.services.list(status=True)[0].attrs["ServiceStatus"]
    assert (counts["RunningTasks"], counts["DesiredTasks"]) == (2, 2)

    before = set(running(service))
    service.reload()
    assert service.scale(3)
    eventually(lambda: len(running(service)) == 3, SETTLED_S)
    if server.is_skep:
        # docker-py sends the spec with explicit defaults, which makes Swarm replace the tasks.
        assert before < set(running(service))
    before = set(running(service))
    service.reload()
    assert service.update(env=["A=2"])
    eventually(lambda: len(set(running(service)) - before) == 3, SETTLED_S)
    service.reload()
    container = service.attrs["Spec"]["TaskTemplate"]["ContainerSpec"]
    assert (container["Env"], container["Image"]) == (["A=2"], BUSYBOX)
    assert service.attrs["Spec"]["Labels"] == {"tier": "front"}
    service.remove()
    with pytest.raises(docker_py.errors.NotFound, match="service web not found"):
        client.services.get("web")


def test_stale_update_is_rejected(docker_py: Any, client: Any) -> None:
    """An update based on an outdated version is rejected."""
    service = client.services.create(BUSYBOX, command=IDLE, name="web")
    old = client.services.get("web")
    service.reload()
    service.update(labels={"a": "b"})
    with pytest.raises(docker_py.errors.APIError, match="update out of sequence"):
        old.update(labels={"a": "c"})


def test_logs(client: Any) -> None:
    script = "echo out; echo err >&2; sleep 10000"
    service = client.services.create(BUSYBOX, command=["sh", "-c", script], name="web")
    written = eventually(lambda: lines(service.logs(stdout=True, stderr=True)), SETTLED_S)
    assert written == [b"err", b"out"]
    assert b"".join(service.logs(stdout=True)) == b"out\n"


def lines(chunks: Any) -> list[bytes] | None:
    """Return both log lines, sorted because their order varies, or None if one is missing."""
    log_lines = sorted(b"".join(chunks).splitlines())
    return log_lines if len(log_lines) == 2 else None


def test_nodes_and_swarm(client: Any) -> None:
    nodes = client.nodes.list()
    assert {node.attrs["Status"]["State"] for node in nodes} == {"ready"}
    leader = next(n for n in nodes if n.attrs.get("ManagerStatus", {}).get("Leader"))
    assert leader.attrs["ManagerStatus"]["Reachability"] == "reachable"
    assert client.nodes.list(filters={"role": "manager"})
    node = client.nodes.get(leader.id)
    spec = node.attrs["Spec"]
    assert node.update({**spec, "Labels": {**spec.get("Labels", {}), "a": "b"}})
    node.reload()
    assert node.attrs["Spec"]["Labels"]["a"] == "b"
    assert node.update(spec)
    client.swarm.reload()
    assert set(client.swarm.attrs["JoinTokens"]) == {"Worker", "Manager"}
    info = client.info()["Swarm"]
    assert (info["LocalNodeState"], info["ControlAvailable"]) == ("active", True)
    assert info["Nodes"] >= len(nodes) > 0


def test_configs_secrets_and_networks(docker_py: Any, client: Any) -> None:
    client.configs.create(name="conf", data=b"hello", labels={"a": "b"})
    config = client.configs.list(filters={"name": "conf"})[0]
    assert (config.name, config.attrs["Spec"]["Data"]) == ("conf", "aGVsbG8=")
    client.secrets.create(name="key", data=b"s")
    secret = client.secrets.get("key")
    assert "Data" not in secret.attrs["Spec"]
    with pytest.raises(docker_py.errors.APIError, match="already exists"):
        client.secrets.create(name="key", data=b"s")
    network = client.networks.create("back", driver="overlay", attachable=True)
    try:
        (listed,) = client.networks.list(names=["back"])
        assert (listed.id, listed.attrs["Scope"]) == (network.id, "swarm")
        types = docker_py.types
        service = client.services.create(
            BUSYBOX,
            command=IDLE,
            name="web",
            networks=["back"],
            secrets=[types.SecretReference(secret.id, "key", mode=0o400)],
            configs=[types.ConfigReference(config.id, "conf", filename="/tmp/conf")],
        )
        eventually(lambda: running(service), SETTLED_S)
        task = service.tasks({"desired-state": "running"})[0]
        attached = {
            attachment["Network"]["ID"]: attachment for attachment in task["NetworksAttachments"]
        }
        assert "/" in attached[network.id]["Addresses"][0]
        service.remove()
    finally:
        eventually(lambda: try_remove_network(docker_py, network), SETTLED_S)


def try_remove_network(docker_py: Any, network: Any) -> bool:
    """Try to remove a network, and return False if tasks still use it."""
    try:
        network.remove()
    except docker_py.errors.APIError:
        return False
    return True


def test_events(client: Any) -> None:
    events = client.events(filters={"type": "service"}, decode=True)
    received: list[Any] = []
    reader = threading.Thread(target=lambda: received.append(next(events)))
    reader.start()
    service = client.services.create(BUSYBOX, command=IDLE, name="web")
    reader.join(SETTLED_S)
    events.close()
    assert (received[0]["Action"], received[0]["Actor"]["ID"]) == ("create", service.id)
