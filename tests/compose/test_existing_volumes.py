"""Volumes that exist before a deploy, and the remedies that the messages about them suggest."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Mapping
from typing import Any

import pytest

from tests.compose.cluster import Cluster, Project
from tests.support.dockerd import BUSYBOX
from tests.support.local_cluster import eventually
from tests.support.servers import DEADLINE_S, DockerMachine

REJECTED = (5,)


def service(*volumes: str, node: str = "", **keys: Any) -> dict[str, Any]:
    """Return a service that appends a line to the file `rows` in each of its volumes."""
    script = "".join(f"echo started >>/{key}/rows; " for key in volumes)
    constraints = [f"node.hostname == {node}"] if node else []
    return {
        "image": BUSYBOX,
        "command": ["sh", "-c", f"{script}exec sleep 600"],
        "stop_signal": "SIGKILL",
        "volumes": [f"{key}:/{key}" for key in volumes],
        "deploy": {"update_config": {"monitor": "1s"}, "placement": {"constraints": constraints}},
        **keys,
    }


def write(project: Project, volumes: Mapping[str, object] = {}, **services: Any) -> None:
    keys = {mount.partition(":")[0] for item in services.values() for mount in item["volumes"]}
    top = {key: volumes.get(key, {}) for key in sorted(keys)}
    project.write({"docker-compose.yml": json.dumps({"services": services, "volumes": top})})


def leave_volume(machine: DockerMachine, name: str) -> None:
    machine.execute("docker", "volume", "create", name)
    machine.path(f"/var/lib/docker/volumes/{name}/_data/rows").write_text(f"{machine.name}\n")


def read_rows(cluster: Cluster, name: str) -> dict[str, list[str]]:
    """Return the lines in each node's copy of a volume."""
    paths = {n.name: n.path(f"/var/lib/docker/volumes/{name}/_data/rows") for n in cluster.nodes}
    return {node: path.read_text().split() for node, path in paths.items() if path.exists()}


def find_command(message: str, start: str) -> list[str]:
    """Return the arguments of the suggested `skep` command that starts with these words."""
    match = re.search(rf"skep ({start}[^'\n]*)", message)
    assert match is not None, message
    return shlex.split(match[1])


@pytest.mark.host("docker-compose")
def test_compose_project_continues_with_its_data(cluster: Cluster) -> None:
    home = cluster.nodes[1]
    project = cluster.project("Ex.Shop", on=home)
    laptop = cluster.project("Ex.Shop")
    services = {key: service(key) for key in ("db", "queue", "files")}
    write(project, **services)
    write(laptop, **services, cache=service("cache"), debug=service("files", profiles=["debug"]))
    compose = ("env", "-C", project.directory, "docker-compose")
    home.execute(*compose, "up", "-d")
    assert "'docker compose down'" in laptop.skep("deploy", codes=REJECTED)
    home.execute(*compose, "down")
    assert "exshop_db on node n2" in laptop.skep("plan", codes=range(1, 10))
    assert laptop.skep("deploy").count("adopted the existing volume") == 3
    for key in services:
        assert read_rows(cluster, f"exshop_{key}") == {"n2": ["started", "started"]}

    output = laptop.skep("stack", "rm", "--volumes", "--force", "exshop")
    assert read_rows(cluster, "exshop_cache") == {}
    assert all(read_rows(cluster, f"exshop_{key}") for key in services)
    laptop.skep(*find_command(output, "volume rm exshop_db"), "--force")
    assert read_rows(cluster, "exshop_db") == {}


def test_one_of_several_copies_is_chosen_and_the_choice_can_be_changed(cluster: Cluster) -> None:
    project = cluster.project("extwo")
    for node in cluster.nodes:
        leave_volume(node, "extwo_db")
    write(project, db=service("db"))
    assert "such as 'node.hostname == n1'" in project.skep("deploy", codes=REJECTED)
    write(project, db=service("db", node="n1"))
    project.skep("deploy")
    assert read_rows(cluster, "extwo_db") == {"n1": ["n1", "started"], "n2": ["n2"], "n3": ["n3"]}

    eventually(
        lambda: project.skep("volume", "ls").count("unknown copy on") == 2, DEADLINE_S, "reports"
    )
    message = project.skep("volume", "move", "extwo_db", "n3", codes=REJECTED)
    assert "--overwrite" not in message
    project.skep(*find_command(message, "volume rm"), "--force")
    message = project.skep("volume", "move", "extwo_db", "n2", codes=REJECTED)
    assert "is in use" in project.skep(*find_command(message, "volume recover"), codes=REJECTED)
    project.skep("stop")
    project.skep(*find_command(message, "volume recover"))
    write(project, db=service("db"))
    project.skep("deploy")
    project.skep("start")
    assert read_rows(cluster, "extwo_db") == {"n1": ["n1", "started"], "n2": ["n2", "started"]}
    project.skep("stack", "rm", "extwo")


def test_volumes_on_the_wrong_nodes_are_brought_together(cluster: Cluster) -> None:
    project = cluster.project("exsplit")
    leave_volume(cluster.nodes[1], "exsplit_db")
    leave_volume(cluster.nodes[2], "exsplit_wal")
    write(project, db=service("db", node="n1"))
    assert "exists only on node n2" in project.skep("deploy", codes=REJECTED)
    write(project, db=service("db", "wal"))
    message = project.skep("deploy", codes=REJECTED).replace("VOLUME", "exsplit_wal")
    project.skep(*find_command(message, "volume create"))
    project.skep(*find_command(message.replace("NODE", "n2"), "volume move"))
    project.skep("deploy")
    assert read_rows(cluster, "exsplit_db") == {"n2": ["n2", "started"]}
    assert read_rows(cluster, "exsplit_wal") == {"n2": ["n3", "started"], "n3": ["n3"]}
    project.skep("stack", "rm", "exsplit")


def test_external_volume_must_exist_and_outlives_the_stack(cluster: Cluster) -> None:
    project = cluster.project("exext")
    write(project, {"db": {"external": True, "name": "exext_db"}}, db=service("db"))
    project.skep(*find_command(project.skep("deploy", codes=REJECTED), "volume create"))
    project.skep("deploy")
    assert "kept volume exext_db" in project.skep("stack", "rm", "--volumes", "--force", "exext")
    assert list(read_rows(cluster, "exext_db").values()) == [["started"]]


def test_deployer_uses_a_volume_only_after_an_admin_has_adopted_it(cluster: Cluster) -> None:
    cluster.add_user("exanna", "--role", "deployer", "--stack", "exdep")
    project, as_anna = cluster.project("exdep"), ("--context", "exanna")
    leave_volume(cluster.nodes[2], "exdep_db")
    write(project, db=service("db"))
    assert "ask an admin to deploy it once" in project.skep("deploy", *as_anna, codes=REJECTED)
    assert read_rows(cluster, "exdep_db") == {"n3": ["n3"]}
    project.skep("deploy", "--context", "laptop")
    write(project, db=service("db", environment={"RELEASE": "2"}))
    project.skep("deploy", *as_anna)
    project.skep("stack", "rm", "--volumes", "--force", "exdep", *as_anna)
    assert read_rows(cluster, "exdep_db") == {"n3": ["n3", "started", "started"]}


def test_members_take_over_a_volume_in_two_steps(cluster: Cluster) -> None:
    project, members = cluster.project("exmem"), service("db") | {"x-members": True}
    leave_volume(cluster.nodes[2], "exmem_db")
    write(project, db=members)
    assert "set 'name: \"exmem_db\"'" in project.skep("deploy", codes=REJECTED)
    write(project, db=service("db"))
    project.skep("deploy")
    write(project, {"db": {"name": "exmem_db"}}, db=members)
    project.skep("deploy")
    assert read_rows(cluster, "exmem_db") == {"n3": ["n3", "started", "started"]}
    project.skep("stack", "rm", "exmem")
