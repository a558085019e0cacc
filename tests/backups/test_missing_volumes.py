"""Volumes are pruned, replaced or moved behind Skep's back, and its advice is followed."""

from __future__ import annotations

import json
import re
import shlex
from dataclasses import dataclass
from typing import Any

import pytest

from tests.compose.cluster import Cluster, Project
from tests.support import hubimages
from tests.support.dockerd import BUSYBOX
from tests.support.images import archive_of
from tests.support.local_cluster import eventually
from tests.support.servers import DockerMachine

WITHIN_S = 120.0
ON_N2 = {"placement": {"constraints": ["node.hostname == n2"]}}
DATABASE = {
    "image": "postgres:17",
    "volumes": ["data:/var/lib/postgresql/data"],
    "environment": {"POSTGRES_PASSWORD": "secret"},
    "healthcheck": {"test": "pg_isready -h 127.0.0.1", "interval": "1s", "retries": 120},
    "x-backup": {
        "dump": "pg_dump -U postgres -Fc postgres",
        "restore": "pg_restore -U postgres -d postgres --exit-on-error",
    },
}
FILES = {"image": BUSYBOX, "command": "sleep 1000000", "init": True, "volumes": ["data:/data"]}


@dataclass
class Stack:
    """A stack with one service, "app", that runs on n2."""

    name: str
    project: Project
    node: DockerMachine

    @property
    def directory(self) -> str:
        return f"/var/lib/docker/volumes/{self.name}_data/_data"

    def execute(self, *command: str) -> str:
        return self.project.skep("exec", f"{self.name}_app.1", "--", *command).strip()

    def query(self, sql: str) -> str:
        return self.execute("psql", "-U", "postgres", "-Atc", sql)

    def shell(self, script: str) -> None:
        self.node.execute("sh", "-ec", script)

    def stop(self) -> None:
        self.project.skep("stop", "-p", self.name)

    def start(self) -> None:
        self.project.skep("start", "-p", self.name)

    def wait_for_finding(self, text: str) -> str:
        def find() -> str:
            output = self.project.run("why", f"{self.name}_app").stdout
            return output if text in output else ""

        return eventually(find, WITHIN_S, text)

    def fail(self, *words: str) -> str:
        result = self.project.run(*words)
        assert result.returncode, result.stdout
        return result.stdout


@pytest.fixture(scope="module")
def cluster(machines: Cluster) -> Cluster:
    archive = archive_of({"postgres:17": hubimages.images()["library/postgres:17"]})
    machines.nodes[1].execute("docker", "load", stdin=archive)
    return machines


def deploy(cluster: Cluster, name: str, service: dict[str, Any]) -> Stack:
    file = {"services": {"app": {**service, "deploy": ON_N2}}, "volumes": {"data": {}}}
    project = cluster.project(name, {"compose.yml": json.dumps(file)})
    project.skep("deploy")
    return Stack(name, project, cluster.nodes[1])


def suggestion(output: str) -> list[str]:
    """Return the arguments of the first `skep volume recover` that a message has in quotes."""
    return shlex.split(re.findall(r"'skep (volume recover [^']+)'", output)[0])


def test_a_pruned_database_waits_for_its_backup(cluster: Cluster) -> None:
    stack = deploy(cluster, "pruned", DATABASE)
    stack.query("create table orders as select generate_series(1, 500) as id")
    stack.project.skep("backup", "run", "pruned")
    stack.stop()
    stack.shell("docker container prune -f; docker volume prune -f --all || docker volume prune -f")
    command = suggestion(stack.wait_for_finding("volume pruned_data is missing on node n2"))
    assert "missing on n2" in stack.project.skep("volume", "ls")
    stack.project.skep("start", "-p", "pruned", "--detach")
    assert "was lost" in stack.fail("backup", "run", "pruned")
    assert "restore dump backup" in stack.fail(*command)
    stack.fail(*command, "--existing")
    assert not stack.node.path(stack.directory).exists()
    stack.project.skep(*command, "--latest", "-y")
    assert stack.query("select count(*) from orders") == "500"


def test_a_replaced_volume_is_used_or_set_aside_as_requested(cluster: Cluster) -> None:
    stack = deploy(cluster, "replaced", FILES)

    def replace_volume(text: str) -> None:
        stack.stop()
        stack.shell(
            "docker container prune -f; docker volume rm replaced_data; "
            f"docker volume create replaced_data; echo {text} > {stack.directory}/file"
        )
        stack.wait_for_finding("was replaced")

    replace_volume("wanted")
    stack.project.skep("volume", "recover", "replaced_app", "--existing")
    stack.start()
    assert stack.execute("cat", "/data/file") == "wanted"

    replace_volume("unwanted")
    stack.project.skep("volume", "recover", "replaced_data", "--empty", "-y")
    stack.start()
    assert stack.execute("ls", "-A", "/data") == ""
    stack.shell("grep -rqx --include=file unwanted /var/lib/docker")


def test_a_bind_mount_returns_by_itself_or_starts_empty(cluster: Cluster) -> None:
    stack = deploy(cluster, "bound", {**FILES, "volumes": ["/srv/bound:/data"]})
    stack.execute("touch", "/data/file")
    stack.stop()
    stack.shell("mv /srv/bound /srv/away")
    stack.project.skep("start", "-p", "bound", "--detach")
    stack.wait_for_finding("bind mount /srv/bound is missing")
    stack.shell("mv /srv/away /srv/bound")
    stack.project.skep("service", "wait", "bound_app")
    assert stack.execute("ls", "/data") == "file"

    stack.stop()
    stack.shell("mv /srv/bound /srv/away")
    stack.wait_for_finding("is missing")
    assert "restore it" in stack.fail("volume", "recover", "bound_app", "--empty", "-y")
    stack.shell("mkdir /srv/bound")
    stack.project.skep("start", "-p", "bound", "--detach")
    stack.project.skep("service", "wait", "bound_app")
    assert stack.execute("ls", "/data") == ""
    assert stack.node.path("/srv/away/file").exists()


def test_a_disk_below_a_bind_mount_returns_or_is_given_up(cluster: Cluster) -> None:
    mount = "mount --bind /srv/disk /srv/nest/db"
    cluster.nodes[1].execute("sh", "-ec", f"mkdir -p /srv/disk /srv/nest/db; {mount}")
    stack = deploy(cluster, "nested", {**FILES, "volumes": ["/srv/nest:/data"]})
    stack.execute("touch", "/data/db/file")
    stack.shell("umount /srv/nest/db")
    stack.wait_for_finding("is not mounted on node n2")
    stack.project.skep("restart", "nested_app", "--detach")
    stack.wait_for_finding("pending")
    stack.shell(mount)
    stack.project.skep("service", "wait", "nested_app")
    assert stack.execute("ls", "/data/db") == "file"

    stack.stop()
    stack.shell("umount /srv/nest/db")
    stack.project.skep(*suggestion(stack.wait_for_finding("is not mounted")))
    stack.start()
    assert stack.execute("ls", "/data/db") == ""


def test_a_moved_data_root_loses_no_commits(cluster: Cluster) -> None:
    stack = deploy(cluster, "moved", DATABASE)
    stack.query("create table orders as select 1 as id")
    stack.shell(
        """
        pid=$(cat /run/docker.pid); kill $pid; tail --pid=$pid -s 0.1 -f /dev/null
        rsync -aHAXx /var/lib/docker/ /srv/docker/
        sed -i 's|^{|{"data-root": "/srv/docker", |' /etc/docker/daemon.json
        setsid dockerd >/srv/dockerd.log 2>&1 &
        """
    )
    finding = stack.wait_for_finding("stale copy in /srv/docker/volumes/moved_data/_data")
    assert stack.directory in finding
    stack.query("insert into orders values (2)")
    assert "must keep running" in stack.fail("restart", "moved_app")
    assert "stale copy" in stack.fail("volume", "export", "moved_data", "-", "--raw")
    stack.project.skep("backup", "run", "moved")
    steps = re.findall(r"^    (\S.*)$", stack.fail(*suggestion(finding)), re.MULTILINE)
    assert "--stop" in stack.fail(*shlex.split(steps[-1])[1:])
    for step in steps:
        if step.startswith("skep "):
            stack.project.skep(*shlex.split(step)[1:])
        else:
            stack.shell(step)
    stack.project.skep("service", "wait", "moved_app")
    assert stack.query("select count(*) from orders") == "2"
    stack.project.skep("restart", "moved_app")
    assert stack.query("select count(*) from orders") == "2"
