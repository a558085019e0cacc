"""Prune commands on a node never delete the data of a relative mount."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest

from skep.domain.project import volume_name
from tests.compose.cluster import Cluster, Project, create_cluster, shell
from tests.support import hubimages
from tests.support.dockerd import BUSYBOX
from tests.support.images import archive_of
from tests.support.local_cluster import eventually
from tests.support.servers import DockerMachine

WITHIN_S = 120.0
VOLUMES = "/var/lib/docker/volumes"
PROTECTED = f"{VOLUMES}/.skep-projects"
APP = {"image": BUSYBOX, "command": "sleep 1000", "init": True, "volumes": ["./data:/data"]}
DATABASE = {
    "image": "postgres:17",
    "volumes": ["./data/pg:/var/lib/postgresql/data"],
    "environment": {"POSTGRES_PASSWORD": "secret"},
    "healthcheck": {"test": "pg_isready -h 127.0.0.1", "interval": "1s", "retries": 120},
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Two nodes. The volumes of n2 are on a separate file system."""
    with create_cluster(tmp_path_factory.mktemp("machines"), nodes=2) as cluster:
        node = cluster.nodes[1]
        node.stop_docker()
        node.execute("mount", "-t", "tmpfs", "tmpfs", VOLUMES)
        node.start_docker()
        yield cluster


def deploy(cluster: Cluster, name: str, node: str, **services: dict[str, Any]) -> Project:
    placement = {"constraints": [f"node.hostname == {node}"] if node else []}
    settings = {"deploy": {"placement": placement, "update_config": {"monitor": "1s"}}}
    file = {"services": {key: service | settings for key, service in services.items()}}
    project = cluster.project(name, {"compose.yml": json.dumps(file)})
    project.skep("deploy")
    return project


def prune(node: DockerMachine) -> None:
    node.execute("docker", "system", "prune", "--force", "--volumes")
    node.execute("sh", "-c", "docker volume prune -f --all || docker volume prune -f")


def test_database_in_a_subdirectory(cluster: Cluster) -> None:
    node = cluster.nodes[1]
    archive = archive_of({"postgres:17": hubimages.images()["library/postgres:17"]})
    node.execute("docker", "load", stdin=archive)
    project = deploy(cluster, "shop", "n2", app=APP, db=DATABASE)
    shell(project, "db", "psql -U postgres -c 'create table t as select generate_series(1, 500)'")
    project.skep("stop", "app")
    prune(node)
    shell(project, "db", "psql -U postgres -c 'insert into t values (0); checkpoint'")
    project.skep("stop")
    node.stop_docker()
    node.start_docker()
    prune(node)
    node.run("sh", "-c", "docker volume rm --force $(docker volume ls -q)")
    project.skep("start")
    assert shell(project, "db", "psql -U postgres -Atc 'select count(*) from t'") == "501\n"
    project.skep("down", "--yes")


@pytest.mark.parametrize("command", ["restart", "stop", "down"])
def test_volume_of_the_previous_release_is_renamed(cluster: Cluster, command: str) -> None:
    node, name = cluster.nodes[1], volume_name(command, "data")
    old, new = node.path(f"{VOLUMES}/{name}/_data/f"), node.path(f"{PROTECTED}/{name}/_data/f")
    # While a volume contains a mount, the agent leaves it to the engine, as 0.4.0 always did.
    node.execute("docker", "volume", "create", name)
    node.execute("mount", "--mkdir", "-t", "tmpfs", "tmpfs", f"{VOLUMES}/{name}/disk")
    project = deploy(cluster, command, "n2", app=APP)
    shell(project, "app", "echo data >/data/f")
    inode = old.stat().st_ino
    if command == "down":
        project.skep("down", "--yes")
        node.kill_daemon("agent")
        node.execute("umount", f"{VOLUMES}/{name}/disk")
        node.start_skep("agent")
        eventually(new.exists, WITHIN_S, "the volume is protected")
    else:
        node.execute("umount", f"{VOLUMES}/{name}/disk")
        prune(node)
        assert old.exists()
        project.skep(command)
    prune(node)
    assert new.stat().st_ino == inode
    project.skep("up", "-d")
    shell(project, "app", "echo more >>/data/f")
    assert new.read_text() == "data\nmore\n"
    project.skep("down", "--yes")


def test_operations_find_the_data(cluster: Cluster) -> None:
    name, ref = volume_name("ops", "data"), "ops:./data"
    project = deploy(cluster, "ops", "", app=APP)

    def check(*words: str) -> None:
        output = project.skep(*words)
        assert (ref in output, name in output) == (True, False), output

    target, source = sorted(cluster.nodes, key=lambda n: n.path(f"{PROTECTED}/{name}").exists())
    shell(project, "app", "echo saved >/data/f")
    check("backup", "run", ref)
    shell(project, "app", "echo later >/data/f")
    project.skep("stop")
    check("volume", "move", ref, target.name)
    eventually(target.path(f"{PROTECTED}/{name}").exists, WITHIN_S, "the new copy is protected")
    for node in cluster.nodes:
        prune(node)
        assert node.path(f"{PROTECTED}/{name}/_data/f").read_text() == "later\n"
    project.skep("start")
    check("backup", "restore", ref, "--yes")
    check("volume", "ls", "--size")
    check("backup", "ls", ref)
    assert f"{ref!r} is used by" in project.run("volume", "rm", ref, "--force").stdout
    assert shell(project, "app", "cat /data/f") == "saved\n"
    project.skep("down", "--yes")

    reader = {"services": {"app": APP | {"volumes": ["other:/data:ro"]}}}
    file = reader | {"volumes": {"other": {"external": True, "name": name}}}
    other = cluster.project("other", {"compose.yml": json.dumps(file)})
    other.skep("deploy")
    assert shell(other, "app", "cat /data/f") == "saved\n"
    other.skep("down", "--yes")
    check("volume", "rm", ref, "--force")
    for node in (source, target):
        assert not list(node.path(VOLUMES).rglob(name))


def test_data_follows_the_data_root(cluster: Cluster) -> None:
    node, project = cluster.manager, deploy(cluster, "moved", "n1", app=APP)
    shell(project, "app", "echo data >/data/f")
    project.skep("stop")
    node.stop_docker()
    node.execute("rsync", "-aHAXx", "/var/lib/docker/", "/srv/docker/")
    node.execute("sed", "-i", 's|^{|{"data-root": "/srv/docker", |', "/etc/docker/daemon.json")
    node.start_docker()
    prune(node)
    project.skep("start")
    shell(project, "app", "echo more >>/data/f")
    (file,) = node.path("/srv/docker/volumes").glob(".skep-projects/moved_*/_data/f")
    assert file.read_text() == "data\nmore\n"
