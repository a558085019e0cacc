"""Edits to writable relative mounts: the three-way table, on real engines."""

from __future__ import annotations

import io
import os
import re
import tarfile

import pytest

from tests.compose.cluster import Cluster, Project
from tests.support.dockerd import BUSYBOX, busybox_files
from tests.support.local_cluster import eventually
from tests.support.servers import DEADLINE_S

FAILED_PRECONDITION = (5,)
SERVICE = (
    f"image: {BUSYBOX}, stop_signal: SIGKILL, deploy: {{update_config: {{monitor: 2s}}}}, "
    # The task keeps what it has read when it started, and fails if that is broken.
    "command: [sh, -ec, 'cat /app.ini /conf/a >/tmp/read; ! grep -q broken /tmp/read || exit 1; "
    "exec sleep 1000']"
)
STACK = (
    f"services: {{app: {{{SERVICE}, user: '1234', volumes: [./app.ini:/app.ini, ./conf:/conf]}}}}"
)
FILES = {"compose.yaml": STACK, "app.ini": "f1\n", "conf/a": "a1\n", "conf/b": "b1\n"}


def shell(project: Project, script: str, *flags: str) -> list[str]:
    return project.skep("exec", *flags, "app", "sh", "-ec", script).split()


def track(project: Project) -> None:
    for words in (("init", "-q"), ("add", "-A")):
        project.machine.execute("git", "-C", project.directory, *words)


def follow(output: str, flag: str) -> list[str]:
    """Return the flags that a message suggests."""
    match = re.search(f"'({flag} [^']*)'", output)
    assert match is not None, output
    return match[1].split()


@pytest.mark.parametrize("machine", ["laptop", "node"])
def test_table_in_git(cluster: Cluster, machine: str) -> None:
    name, files = f"table{machine}", {**FILES, ".gitignore": "local*\n", "conf/local.db": "d1\n"}
    project = cluster.project(name, files)
    track(project)
    project.skep("deploy")
    if machine == "node":
        # A first deploy from a node would use the paths in place.
        project = cluster.project(name, files, on=cluster.manager)

    # Changed only locally, changed only on the node, and a developer's data.
    shell(project, "echo app >/conf/b; echo app >/conf/upload")
    project.write(
        {"app.ini": "f2\n", "conf/a": "a2\n", "conf/sub/c": "c2\n", "conf/local.db": "d2"}
    )
    track(project)
    plan = project.run("plan").stdout
    assert "updates ./conf/a, ./conf/sub/c; keeps ./conf/b" in plan
    assert "Git does not track them: ./conf/local.db" in plan
    os.mkfifo(project.path / "conf/local.sock")
    project.skep("deploy")
    script = "echo more >>/conf/sub/c; cat /tmp/read /conf/b /conf/sub/c /conf/local.db"
    assert shell(project, script) == ["f2", "a2", "app", "c2", "more", "d1"]

    # A rollback does not delete a file that the application has changed.
    assert "./conf/sub/c, changed on the node" in project.skep("rollback")
    assert shell(project, "cat /tmp/read /conf/sub/c") == ["f1", "a1", "c2", "more"]

    # Changed on both sides.
    shell(project, "echo app >/app.ini; echo app >/conf/a; rm -r /conf/sub")
    output = project.skep("deploy", codes=FAILED_PRECONDITION)
    assert "./app.ini changed both" in output
    assert "./conf/a changed both" in output
    assert shell(project, "cat /tmp/read /app.ini") == ["f1", "a1", "app"]
    output = project.skep("deploy", "--use-node", "app.ini", "--use-local", "./conf/a")
    assert shell(project, "cat /tmp/read /conf/upload") == ["app", "a2", "app"]
    restore = re.search(r"to restore it: skep (.*)", output)
    assert restore is not None, output
    project.skep(*restore[1].split(), "--yes")
    assert shell(project, "cat /conf/a /conf/upload") == ["app", "app"]
    project.skep("stack", "rm", "--volumes", "--force", name)


def test_failed_release_takes_its_files_along_and_the_record_survives(cluster: Cluster) -> None:
    cluster.add_user("editor", "--role", "deployer")
    project, context = cluster.project("edits", FILES), ("--context", "editor")
    project.skep("deploy", *context)
    project.write({"app.ini": "broken\n", "conf/a": "a2\n"})
    assert "rolled back" in project.skep("deploy", *context, codes=range(1, 20))
    assert shell(project, "cat /tmp/read") == ["f1", "a1"]

    # Outside Git, with nothing left of the stack, and from another directory.
    project.skep("stack", "rm", "edits")
    other = cluster.project("other/edits", {**FILES, "app.ini": "f3\n", "conf/new": "n3\n"})
    output = other.skep("deploy", *context, codes=FAILED_PRECONDITION)
    assert "./conf/new changed locally" in output
    other.skep("deploy", *context, *follow(output, "--use-local"))
    assert shell(other, "cat /tmp/read /conf/new; touch /conf/upload") == ["f3", "a1", "n3"]
    other.write({"conf/a": "a4\n"})
    assert "./conf/a changed locally" in other.skep("deploy", *context, codes=FAILED_PRECONDITION)
    other.skep("stack", "rm", "--volumes", "--force", "edits")


def test_edit_after_a_move_and_on_a_node_that_writes_at_shutdown(cluster: Cluster) -> None:
    command = "trap 'cp /conf/exit /conf/a; exit' TERM; sleep 1000 & wait"
    service = f'image: {BUSYBOX}, command: [sh, -c, "{command}"], volumes: [./conf:/conf]'
    stack = f"services: {{app: {{{service}, deploy: {{update_config: {{monitor: 1s}}}}}}}}"
    project = cluster.project("carried", {"compose.yaml": stack, "conf/a": "a1\n"})
    track(project)
    project.skep("deploy")
    (task,) = project.rows("service", "ps", "carried_app")
    (volume,) = (row["name"] for row in project.rows("volume", "ls") if "carried_" in row["name"])
    project.skep("volume", "move", volume, "n2" if task["node"] != "n2" else "n3")
    project.write({"conf/a": "a2\n"})
    project.skep("deploy")
    assert shell(project, "cat /conf/a") == ["a2"]
    project.skep("rollback", "app")
    assert shell(project, "cat /conf/a; echo app >/conf/exit") == ["a1"]
    project.write({"conf/a": "a3\n"})
    assert "./conf/a changed on the node after" in project.skep("deploy", codes=range(1, 20))
    assert shell(project, "cat /conf/a") == ["app"]

    # A manual rollback reports such a file too, and the service starts again.
    project.skep("deploy", "--use-local", "conf/a")
    shell(project, "echo late >/conf/exit")
    assert "only the others were written" in project.skep("rollback", codes=(7,))
    eventually(
        lambda: project.run("exec", "app", "cat", "/conf/a").stdout == "late\n",
        DEADLINE_S,
        "the service runs with its own file",
    )
    project.skep("stack", "rm", "--volumes", "--force", "carried")


def test_running_program_is_replaced_and_a_first_file_is_rolled_back(cluster: Cluster) -> None:
    service = (
        f"image: {BUSYBOX}, stop_signal: SIGKILL, command: [/x/sleep, '1000'], "
        "volumes: [./program:/x/sleep, ./dags:/dags], "
        "deploy: {replicas: 2, update_config: {monitor: 1s}}"
    )
    project = cluster.project("program", {"compose.yaml": f"services: {{app: {{{service}}}}}"})
    with tarfile.open(fileobj=io.BytesIO(busybox_files())) as image:
        program = image.extractfile(max(image, key=lambda m: m.size * ("busybox" in m.name)))
        assert program is not None
        code = program.read()

    def read() -> list[str]:
        words = ("sh", "-c", "tail -c3 /x/sleep; ls /dags")
        return [
            name for n in "12" for name in project.skep("exec", f"program_app.{n}", *words).split()
        ]

    for version in (b"v1\n", b"v2\n"):
        (project.path / "program").write_bytes(code + version)
        (project.path / "program").chmod(0o755)
        track(project)
        project.skep("deploy")
        project.write({"dags/a": ""})
    assert read() == ["v2", "a"] * 2
    project.skep("rollback")
    assert read() == ["v1"] * 2
    project.skep("stack", "rm", "--volumes", "--force", "program")
