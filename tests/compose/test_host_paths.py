"""Absolute host paths on nodes that share no files."""

from __future__ import annotations

import shutil

from tests.compose.cluster import Cluster
from tests.support.dockerd import BUSYBOX
from tests.support.local_cluster import eventually
from tests.support.servers import DEADLINE_S


def service(name: str, script: str, *volumes: str, extra: str = "") -> str:
    return f"""
  {name}:
    image: {BUSYBOX}
    command: [sh, -c, "{script} && exec sleep 600"]
    stop_signal: SIGKILL
    volumes: [{", ".join(volumes)}]
    deploy: {{update_config: {{monitor: 1s}}}}
    {extra}"""


def stack(*services: str) -> dict[str, str]:
    return {"compose.yaml": "services:" + "".join(services)}


def test_missing_path_is_created_once_and_existing_files_are_found(cluster: Cluster) -> None:
    media = cluster.nodes[2].path("/srv/hp-media")
    media.mkdir()
    (media / "song").write_text("la")
    volumes = ("/srv/hp/db:/data", "/etc/localtime:/etc/localtime:ro")
    player = service("player", "cat /media/song", "/srv/hp-media:/media:ro")
    reader = service("reader", "touch /all/seen", "/srv/hp:/all")
    files = stack(service("db", "echo 1 >>/data/rows", *volumes), player, reader)
    project = cluster.project("hp", files)
    plan = project.skep("plan", "-p", "hp", codes=range(1, 10))
    assert "/srv/hp/db will be created" in plan
    assert not any(node.path("/srv/hp").exists() for node in cluster.nodes)
    assert "runs on node n3, where /srv/hp-media exists" in project.skep("deploy", "-p", "hp")
    [home] = [node for node in cluster.nodes if node.path("/srv/hp").exists()]
    assert home.path("/srv/hp/db/rows").read_text() == "1\n"
    assert home.path("/srv/hp/seen").exists()
    assert "nothing would change" in project.skep("plan", "-p", "hp")

    shutil.rmtree(home.path("/srv/hp/db"))
    project.write(stack(service("db", "echo 2 >>/data/rows", *volumes), player, reader))
    assert "although it is missing" in project.skep("deploy", "-p", "hp", codes=(2,))
    project.skep("stack", "rm", "hp")
    assert not any(node.path("/srv/hp/db").exists() for node in cluster.nodes)


def test_missing_device_is_rejected_before_anything_starts(cluster: Cluster) -> None:
    files = stack(service("radio", "true", extra="devices: [/dev/ttyZIGBEE]"))
    project = cluster.project("hpdev", files)
    assert "device /dev/ttyZIGBEE does not exist" in project.skep(
        "deploy", "-p", "hpdev", codes=(5,)
    )
    assert "hpdev" not in project.skep("stack", "ls")


def test_services_that_share_a_volume_stay_together_through_a_drain(cluster: Cluster) -> None:
    files = stack(
        service("app", "touch /www/index", "www:/www"),
        service("web", "cat /www/index", extra="volumes_from: ['app:ro']"),
        service("cron", "cat /site/index", "www:/site", extra="depends_on: [web]"),
    )
    project = cluster.project("hpv", {"compose.yaml": files["compose.yaml"] + "\nvolumes: {www: }"})
    project.skep("deploy", "-p", "hpv")

    def find_containers() -> dict[str, int]:
        listings = {node.name: node.run("docker", "ps").stdout for node in cluster.nodes}
        return {name: text.count(b" hpv_") for name, text in listings.items() if b" hpv_" in text}

    [(home, count)] = find_containers().items()
    assert count == 3
    project.skep("node", "update", "--availability", "drain", home)
    try:
        eventually(lambda: not find_containers(), DEADLINE_S, "the tasks have stopped")
    finally:
        project.skep("node", "update", "--availability", "active", home)
    eventually(lambda: find_containers() == {home: 3}, DEADLINE_S, "the tasks have returned")
    project.skep("stack", "rm", "hpv")


def test_project_directory_on_a_node_is_used_in_place(cluster: Cluster) -> None:
    files = stack(service("db", "echo 2 >>/data/rows", "./pg:/data")) | {"pg/rows": "1\n"}
    # Another node and the client have the same path, with different files.
    decoy = cluster.project("hpi", files, on=cluster.nodes[2])
    laptop = cluster.project("hpi", files)
    server = cluster.project("hpi", files, on=cluster.manager)
    assert "in place" not in laptop.skep("plan", "-p", "hpi", codes=range(1, 10))
    assert "used in place, so the service runs on node n1" in server.skep("deploy", "-p", "hpi")
    laptop.write(stack(service("db", "echo 3 >>/data/rows", "./pg:/data")))
    assert "edits are not deployed" not in server.skep("plan", "-p", "hpi")
    assert "edits are not deployed" in laptop.skep("deploy", "-p", "hpi")
    assert (server.path / "pg/rows").read_text() == "1\n2\n3\n"
    assert (decoy.path / "pg/rows").read_text() == "1\n"
    server.skep("stack", "rm", "hpi")
