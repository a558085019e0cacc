"""Follows the advice about relative mounts, anonymous volumes and engines, with real Docker."""

from __future__ import annotations

import json
import shutil
from typing import Any

from tests.backups.remedies import find_command
from tests.compose.cluster import Cluster, Project
from tests.support.dockerd import BUSYBOX

FAILED = range(1, 10)


def declare(project: Project, *mounts: str, volumes: object = None, **keys: Any) -> None:
    service = {
        **(keys or {"image": BUSYBOX}),
        "command": ["sleep", "1000000"],
        "stop_signal": "SIGKILL",
        "volumes": mounts,
        "deploy": {"update_config": {"monitor": "1s"}},
    }
    content = {"services": {"app": service}, "volumes": volumes or {}}
    project.write({"compose.yml": json.dumps(content)})


def shell(project: Project, script: str) -> str:
    return project.skep("exec", f"{project.path.name}_app.1", "--", "sh", "-ec", script).strip()


def test_local_content_is_chosen_or_copied(machines: Cluster) -> None:
    project = machines.project("seed", {"data/file": "first"})
    declare(project, "./data:/data", "./data/file:/file")
    project.skep("deploy")
    shell(project, "echo written > /data/other")
    project.write({"data/file": "second"})
    assert "add '--use-local ./data/file'" in project.run("deploy").stdout
    project.skep("deploy", "--use-local", "./data/file")
    assert shell(project, "cat /file /data/other") == "secondwritten"

    shell(project, "rm /data/file")
    project.skep("restart")
    assert shell(project, "cat /data/file /data/other") == "secondwritten"

    project.skep("cp", "data/file", "app:/data/copied")
    project.skep("restart")
    assert shell(project, "cat /data/copied") == "second"


def test_an_anonymous_volume_is_mounted_again_or_deleted(machines: Cluster) -> None:
    project = machines.project("anon")
    declare(project, "/data")
    project.skep("deploy")
    shell(project, "echo saved > /data/file")
    declare(project, "data:/data", volumes={"data": {}})
    command = find_command(project.skep("deploy", "--accept-new-storage"), "volume rm")
    declare(project, "old:/data", volumes={"old": {"external": True, "name": command[-1]}})
    project.skep("deploy", "--accept-new-storage")
    assert shell(project, "cat /data/file") == "saved"

    declare(project, "data:/data", volumes={"data": {}})
    project.skep("deploy", "--accept-new-storage")
    project.skep(*command, "--force")
    path = f"/var/lib/docker/volumes/{command[-1]}"
    assert not any(node.path(path).exists() for node in machines.nodes)


def test_data_is_carried_to_another_engine(machines: Cluster) -> None:
    project, process = machines.project("engine"), {"x-engine": "process"}
    declare(project, "data:/srv/data", volumes={"data": {}})
    project.skep("deploy")
    shell(project, "echo saved > /srv/data/file")
    declare(project, "data:/srv/data", volumes={"data": {}}, **process)
    message = project.skep("deploy", codes=FAILED)
    project.skep(*find_command(message, "scale"))
    project.skep(*find_command(message, "volume export"))
    declare(project, "new:/srv/data", volumes={"new": {}}, **process)
    project.skep("deploy", "--accept-new-storage")
    for replicas in (1, 0):
        project.skep("service", "scale", f"engine_app={replicas}")
    project.skep(*find_command(message, "volume import", VOLUME="engine_new"))
    project.skep("service", "scale", "engine_app=1")
    assert shell(project, "cat /srv/data/file") == "saved"


def test_bind_mounts_of_a_removed_node(machines: Cluster) -> None:
    """This test removes a node, so it must run last."""
    _, new, old = machines.nodes
    project = machines.project("bound")
    for node in (new, old):
        project.skep("node", "update", "--label-add=disk=large", node.name)
    project.skep("node", "update", "--availability=pause", new.name)
    for name in ("copied", "abandoned"):
        old.execute("sh", "-c", f"mkdir /srv/{name}; echo saved > /srv/{name}/file")
        flags = (f"--mount=type=bind,src=/srv/{name},dst=/data", "--stop-signal=SIGKILL")
        create = ("service", "create", "--name", name, "--constraint=node.labels.disk==large")
        project.skep(*create, *flags, BUSYBOX, "sleep", "1000000")
    project.skep("node", "update", "--availability=active", new.name)
    warnings = project.skep("node", "rm", "--force", old.name)

    shutil.copytree(old.path("/srv/copied"), new.path("/srv/copied"))
    project.skep(*find_command(warnings, "copied --existing", NODE=new.name))
    new.execute("mkdir", "/srv/abandoned")
    project.skep(*find_command(warnings, "abandoned --empty"), "-y")
    for name, content in (("copied", "file"), ("abandoned", "")):
        project.skep("service", "wait", name)
        assert project.skep("exec", f"{name}.1", "--", "ls", "/data").strip() == content
    assert new.path("/srv/copied/file").read_text() == "saved\n"
