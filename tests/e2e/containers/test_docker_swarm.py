"""Migrating a real Docker Swarm machine and its services to Skep.

`make test SUITE=docker` runs this test. CI does not, because Swarm is slow.
"""

from __future__ import annotations

import base64
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support import podman
from tests.support.dockerd import BUSYBOX, Dockerd, busybox_files, unavailable_reason
from tests.support.local_cluster import eventually
from tests.support.netns import lab, needs_namespaces
from tests.support.onemachine import SingleNodeCluster

pytestmark = [
    needs_namespaces(),
    pytest.mark.skipif(bool(unavailable_reason()), reason=unavailable_reason()),
    pytest.mark.skipif(podman.IS_ENABLED, reason="Podman does not support Swarm mode"),
    pytest.mark.long,
]

# Docker first looks up an image without a digest in its registry. Nothing listens on this port.
IMAGE = f"127.0.0.1:1/{BUSYBOX}"
SOON_S = 60.0


@pytest.fixture
def host(tmp_path: Path) -> Iterator[SingleNodeCluster]:
    with lab(1) as network:
        # Swarm mode is incompatible with live-restore.
        docker = Dockerd(has_live_restore=False, namespace=network.path("n1"))
        machine = SingleNodeCluster(tmp_path, network.path("n1"), network.address("n1"), docker)
        try:
            docker.start()
            yield machine
        finally:
            machine.clean()
            docker.remove()


def create_swarm(host: SingleNodeCluster) -> dict[str, Any]:
    """Create a Swarm with the single-service stack "shop", and return the service's spec."""
    docker = host.docker
    docker.make_image(IMAGE, busybox_files(), "ENV PATH=/bin")
    docker.call("POST", "/swarm/init", {"AdvertiseAddr": host.address, "ListenAddr": "0.0.0.0"})
    stack_labels = {"com.docker.stack.namespace": "shop"}
    ids = {
        kind: docker.call("POST", f"/{kind}s/create", {"Name": f"shop_{kind}", **fields})["ID"]
        for kind, fields in (
            ("config", {"Labels": stack_labels, "Data": base64.b64encode(b"port = 1\n").decode()}),
            ("secret", {"Labels": stack_labels, "Data": base64.b64encode(b"s3cr\0t").decode()}),
        )
    }
    network = {"Name": "shop_default", "Driver": "overlay", "Labels": stack_labels}
    docker.call("POST", "/networks/create", network)
    files = {
        f"{kind.capitalize()}s": [
            {
                f"{kind.capitalize()}ID": ids[kind],
                f"{kind.capitalize()}Name": f"shop_{kind}",
                "File": {"Name": kind, "UID": "0", "GID": "0", "Mode": 0o400},
            }
        ]
        for kind in ids
    }
    spec = {
        "Name": "shop_db",
        "Labels": stack_labels,
        "TaskTemplate": {
            "ContainerSpec": {
                "Image": IMAGE,
                "Command": ["sh", "-c"],
                "Args": ["echo started >>/data/starts; exec sleep 1000"],
                "Env": ["COLOUR=blue $5"],
                "Dir": "/tmp",
                "StopGracePeriod": 10**9,
                "Mounts": [{"Type": "volume", "Source": "shop_data", "Target": "/data"}],
                **files,
            },
            "Resources": {"Limits": {"MemoryBytes": 64 << 20, "NanoCPUs": 500_000_000}},
            "Networks": [{"Target": "shop_default", "Aliases": ["db", "store"]}],
        },
        "Mode": {"Replicated": {"Replicas": 1}},
    }
    docker.call("POST", "/services/create", spec)
    return spec


def running(docker: Dockerd) -> list[str]:
    """Return the IDs of the running containers."""
    return [container["Id"] for container in docker.containers() if container["State"] == "running"]


def settings(docker: Dockerd) -> dict[str, Any]:
    """Return the service-defined settings of the only running container."""
    (container,) = running(docker)
    details = docker.inspect(container)
    config, limits = details["Config"], details["HostConfig"]
    return {
        **{key: config[key] for key in ("Image", "Entrypoint", "Cmd", "WorkingDir", "Env")},
        **{key: limits[key] for key in ("Memory", "NanoCpus")},
        "Volumes": {mount["Name"] for mount in details["Mounts"] if mount["Type"] == "volume"},
    }


def test_service_migrates_with_its_data_on_shared_engine(host: SingleNodeCluster) -> None:
    docker, spec = host.docker, create_swarm(host)
    eventually(lambda: len(running(docker)) == 1, SOON_S, "Swarm runs the service")
    before = settings(docker)
    host.bootstrap()
    moved = host.root / "moved"
    host.skep("import", "swarm", "--secrets", str(moved))

    service = docker.get("/services/shop_db")
    spec["Mode"]["Replicated"]["Replicas"] = 0
    docker.call("POST", f"/services/shop_db/update?version={service['Version']['Index']}", spec)
    eventually(lambda: not running(docker), SOON_S, "Swarm has stopped the service")
    host.skep("stack", "deploy", "-c", str(moved / "shop.yaml"), within_s=SOON_S)

    assert settings(docker) == before
    line = "cat /data/starts /run/secrets/secret /config; nslookup store | grep -c 10.0"
    assert host.skep("exec", "shop_db", "sh", "-c", line) == (
        "started\nstarted\ns3cr\0tport = 1\n1\n"
    )
    # Leaving the Swarm has no effect.
    docker.call("POST", "/swarm/leave?force=1")
    assert len(running(docker)) == 1
    assert "in sync" in host.skep("network", "doctor")
