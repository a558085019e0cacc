"""A machine of a real Docker Swarm becomes a node of Skep's, and its services move.

`make test SUITE=docker` runs this, and CI doesn't: a Swarm takes its time.
"""

from __future__ import annotations

import base64
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support import podman
from tests.support.dockerd import BUSYBOX, Dockerd, busybox_files, why_not
from tests.support.local_cluster import eventually
from tests.support.netns import lab, needs_namespaces
from tests.support.onemachine import Host

pytestmark = [
    pytest.mark.process,
    needs_namespaces(),
    pytest.mark.skipif(bool(why_not()), reason=why_not()),
    pytest.mark.skipif(podman.IS_WANTED, reason="Podman has no Swarm"),
    pytest.mark.skipif(
        not os.environ.get("SKEP_TEST_SWARM"), reason="run by 'make test SUITE=docker'"
    ),
]

# Docker looks for an image without a digest in its registry first; nothing listens here.
IMAGE = f"127.0.0.1:1/{BUSYBOX}"
SOON_S = 60.0


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Host]:
    with lab(1) as made:
        # Swarms refuse engines that keep containers during a restart.
        docker = Dockerd(has_live_restore=False, namespace=made.path("n1"))
        found = Host(tmp_path, made.path("n1"), made.address("n1"), docker)
        try:
            docker.start()
            yield found
        finally:
            found.clean()
            docker.remove()


def found_swarm(host: Host) -> dict[str, Any]:
    """Create a Swarm with the stack "shop" of one service; returns the service's spec."""
    docker = host.docker
    docker.make_image(IMAGE, busybox_files(), "ENV PATH=/bin")
    docker.call("POST", "/swarm/init", {"AdvertiseAddr": host.address, "ListenAddr": "0.0.0.0"})
    of_stack = {"com.docker.stack.namespace": "shop"}
    made = {
        kind: docker.call("POST", f"/{kind}s/create", {"Name": f"shop_{kind}", **more})["ID"]
        for kind, more in (
            ("config", {"Labels": of_stack, "Data": base64.b64encode(b"port = 1\n").decode()}),
            ("secret", {"Labels": of_stack, "Data": base64.b64encode(b"s3cr\0t").decode()}),
        )
    }
    network = {"Name": "shop_default", "Driver": "overlay", "Labels": of_stack}
    docker.call("POST", "/networks/create", network)
    files = {
        f"{kind.capitalize()}s": [
            {
                f"{kind.capitalize()}ID": made[kind],
                f"{kind.capitalize()}Name": f"shop_{kind}",
                "File": {"Name": kind, "UID": "0", "GID": "0", "Mode": 0o400},
            }
        ]
        for kind in made
    }
    spec = {
        "Name": "shop_db",
        "Labels": of_stack,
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
    """The ids of running containers."""
    return [each["Id"] for each in docker.containers() if each["State"] == "running"]


def settings(docker: Dockerd) -> dict[str, Any]:
    """What the only running container has from its service."""
    (container,) = running(docker)
    found = docker.inspect(container)
    config, limits = found["Config"], found["HostConfig"]
    return {
        **{key: config[key] for key in ("Image", "Entrypoint", "Cmd", "WorkingDir", "Env")},
        **{key: limits[key] for key in ("Memory", "NanoCpus")},
        "Volumes": {each["Name"] for each in found["Mounts"] if each["Type"] == "volume"},
    }


def test_a_service_moves_with_its_data_while_both_are_on_one_engine(host: Host) -> None:
    docker, spec = host.docker, found_swarm(host)
    eventually(lambda: len(running(docker)) == 1, SOON_S, "the Swarm runs it")
    before = settings(docker)
    host.found()
    moved = host.root / "moved"
    host.skep("import", "swarm", "--secrets", str(moved))

    service = docker.get("/services/shop_db")
    spec["Mode"]["Replicated"]["Replicas"] = 0
    docker.call("POST", f"/services/shop_db/update?version={service['Version']['Index']}", spec)
    eventually(lambda: not running(docker), SOON_S, "the Swarm has stopped it")
    host.skep("stack", "deploy", "-c", str(moved / "shop.yaml"), within_s=SOON_S)

    assert settings(docker) == before
    line = "cat /data/starts /run/secrets/secret /config; nslookup store | grep -c 10.0"
    assert host.skep("exec", "shop_db", "sh", "-c", line) == (
        "started\nstarted\ns3cr\0tport = 1\n1\n"
    )
    # The Swarm's end changes nothing.
    docker.call("POST", "/swarm/leave?force=1")
    assert len(running(docker)) == 1
    assert "in sync" in host.skep("network", "doctor")
