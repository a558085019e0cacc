"""What `skep down --volumes` leaves on the nodes' disks."""

from __future__ import annotations

import json
import re

from tests.compose.cluster import Cluster, Project
from tests.support.dockerd import BUSYBOX


def write(project: Project, *mounts: str, node: str = "", **volumes: object) -> None:
    service = {
        "image": BUSYBOX,
        "command": "sleep 1000",
        "stop_signal": "SIGKILL",
        "volumes": mounts,
        "deploy": {
            "update_config": {"monitor": "1s"},
            "placement": {"constraints": [f"node.hostname == {node}"] if node else []},
        },
    }
    project.write({"compose.yaml": json.dumps({"services": {"app": service}, "volumes": volumes})})


def mark(project: Project, *targets: str) -> None:
    """Create a file in each mount, named after the project and the target."""
    project.skep("exec", "app", "touch", *(f"/{at}/{project.path.name}.{at}" for at in targets))


def find_marks(cluster: Cluster, project: Project) -> set[str]:
    roots = (node.path("/var/lib/docker/volumes") for node in cluster.nodes)
    return {path.suffix[1:] for root in roots for path in root.rglob(f"{project.path.name}.*")}


def delete_kept_volumes(project: Project, output: str) -> None:
    for command in re.findall("to delete it: skep (.*)", output):
        project.skep(*command.split(), "--force")


def test_next_up_finds_directories_and_volumes_that_had_left_the_file(cluster: Cluster) -> None:
    project, home = cluster.project("tube"), cluster.nodes[-1]
    home.path("/srv/tube").mkdir()
    bound = {"driver_opts": {"type": "none", "o": "bind", "device": "/srv/tube"}}
    mounts = ("./uploads:/uploads", "assets:/assets", "/cache")
    more = ("old:/old", "bound:/bound")
    write(project, *mounts, *more, node=home.name, assets={}, old={}, bound=bound)
    project.skep("up", "-d")
    mark(project, "uploads", "assets", "cache", "old", "bound")
    write(project, *mounts, "bound:/bound", assets={}, bound=bound)
    for _ in range(2):
        assert "kept volume tube:./uploads" in project.skep("down", "-v", "--yes")
        assert find_marks(cluster, project) == {"uploads", "old"}
        assert home.path("/srv/tube/tube.bound").exists()

    write(project, *mounts, "old:/old", assets={}, old={})
    project.skep("up", "-d")
    found = project.skep(
        "exec", "app", "find", "/uploads", "/assets", "/cache", "/old", "-type", "f"
    )
    assert found.split() == ["/uploads/tube.uploads", "/old/tube.old"]
    output = project.skep("stack", "rm", "--volumes", "--force", "tube")
    assert find_marks(cluster, project) == {"uploads"}
    delete_kept_volumes(project, output)
    assert not find_marks(cluster, project)


def test_anonymous_volumes_are_deleted_only_with_their_tasks(cluster: Cluster) -> None:
    project = cluster.project("unnamed")
    write(project, "/current", "/former")
    project.skep("up")
    mark(project, "current", "former")
    project.skep("down", "--yes")
    project.skep("down", "-v", "--yes")
    assert find_marks(cluster, project) == {"current", "former"}

    project.skep("up")
    write(project, "/current")
    project.skep("up")
    project.skep("stop")
    output = project.skep("down", "-v", "--yes")
    assert find_marks(cluster, project) == {"former"}, output
    delete_kept_volumes(project, output)
    assert not find_marks(cluster, project)
    project.skep("stack", "rm", "unnamed")


def test_orphans_keep_their_volumes(cluster: Cluster) -> None:
    project = cluster.project("orphans")
    write(project, "/anonymous", "named:/named", named={})
    project.skep("up")
    mark(project, "anonymous", "named")
    project.write({"compose.yaml": json.dumps({"services": {"other": {"image": BUSYBOX}}})})
    output = project.skep("down", "-v", "--remove-orphans", "--yes")
    assert find_marks(cluster, project) == {"anonymous", "named"}, output
    delete_kept_volumes(project, output)
    assert not find_marks(cluster, project)
    project.skep("stack", "rm", "orphans")
