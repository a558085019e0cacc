"""Where shipped files can come from, who can use them, and when they stop pinning a service."""

from __future__ import annotations

import os

from tests.compose.cluster import SERVICE, Cluster, Project, shell
from tests.support.dockerd import BUSYBOX


def find_node(project: Project, service: str) -> str:
    rows = project.rows("service", "ps", service)
    (node,) = {row["node"] for row in rows if row["state"].lower().startswith("running")}
    return str(node)


def test_files_from_the_checkout_are_as_usable_as_in_a_bind_mount(cluster: Cluster) -> None:
    mounts = '"../common:/ro:ro", "../data:/rw", "./missing:/missing:ro", "..:/repo:ro"'
    stack = f"""
name: usable
services:
  root: {{{SERVICE}, volumes: [{mounts}], configs: [script], secrets: [empty]}}
  user: {{{SERVICE}, user: nobody, volumes: ["../common:/ro:ro"]}}
configs: {{script: {{file: ../common/run}}}}
secrets: {{empty: {{file: ./empty}}}}
"""
    script = "#!/bin/sh\necho ran"
    files = {"common/run": script, "common/key": "canary", "data/run": script, "app/empty": ""}
    checkout = cluster.project("usable", {"app/compose.yaml": stack, **files})
    cluster.client.execute("git", "init", "-q", checkout.directory)
    for name, mode in (("common/run", 0o6750), ("common/key", 0o600), ("data/run", 0o6775)):
        os.chown(checkout.path / name, 999, 999)
        (checkout.path / name).chmod(mode)
    project = Project(cluster.client, f"{checkout.directory}/app")
    output = project.skep("deploy", "-p", "usable")
    assert "./missing does not exist" in output
    assert "this secret is empty" in output
    script = (
        "/ro/run; /rw/run; /script; /repo/data/run; stat -c %a:%u /ro/run /ro/key /rw/run; "
        "ls /missing /repo/app/empty | wc -l; wc -c </run/secrets/empty; [ ! -e /repo/.git ]"
    )
    found = shell(project, "usable_root", script).split()
    assert found == [*["ran"] * 4, "755:0", "600:999", "775:999", "3", "0"]
    found = shell(project, "usable_user", "/ro/run; stat -c %a:%U /ro/key; cat /ro/key").split()
    assert found == ["ran", "600:nobody", "canary"]

    project.write({"empty": "filled"})
    project.skep("deploy", "-p", "usable")
    project.write({"empty": ""})
    assert "has content in the previous release" in project.run("deploy", "-p", "usable").stdout
    assert shell(project, "usable_root", "cat /run/secrets/empty").strip() == "filled"
    project.skep("stack", "rm", "--volumes", "--force", "usable")


def test_drain_moves_a_mount_only_while_it_equals_what_was_shipped(cluster: Cluster) -> None:
    # After /tmp/dirty has been created, the task writes to its mount as it exits.
    command = "trap '[ ! -e /tmp/dirty ] || echo exit >>/conf; exit' TERM; sleep 1000 & wait"
    image = SERVICE.partition(",")[0]
    stack = f"""
services:
  web: {{{image}, command: [sh, -c, "{command}"], volumes: ["./conf:/conf"], tmpfs: /tmp}}
"""
    project = cluster.project("drained", {"compose.yaml": stack, "conf": "one\n"})
    project.skep("deploy")

    def drain() -> tuple[str, str]:
        node = find_node(project, "drained_web")
        output = project.skep("node", "update", node, "--availability", "drain", "--wait")
        return node, output

    # There are three nodes, so the third move returns to one that has had the volume.
    for _ in range(3):
        node, _ = drain()
        assert find_node(project, "drained_web") != node
        project.skep("node", "update", node, "--availability", "active")
    project.write({"conf": "two\n"})
    project.skep("deploy")
    assert shell(project, "drained_web", "touch /tmp/dirty; cat /conf").split() == ["two"]

    node, output = drain()
    assert "./conf has changed since it was shipped" in output
    project.skep("node", "update", node, "--availability", "drain", "--move-volumes")
    project.skep("node", "update", node, "--availability", "active")
    project.skep("deploy")
    assert shell(project, "drained_web", "cat /conf").split() == ["two", "exit"]
    project.skep("stack", "rm", "--volumes", "--force", "drained")


def test_edit_that_no_task_has_written_survives_drains(cluster: Cluster) -> None:
    stack = f"""
jobs:
  report:
    image: {BUSYBOX}
    command: cat /conf
    volumes: ["./conf:/conf"]
    triggers: {{schedule: [{{cron: "0 0 1 1 *"}}]}}
"""
    project = cluster.project("overtaken", {"compose.yaml": stack, "conf": "canary-one"})
    project.skep("deploy")
    assert "canary-one" in project.skep("run", "report")
    project.write({"conf": "canary-two"})
    project.skep("deploy")
    # The volume ends up on n3, and then leaves it, without any task in between.
    for node in ("n1", "n2", "n3"):
        output = project.skep("node", "update", node, "--availability", "drain", "--wait")
        assert "not moved" not in output
        if node == "n2":
            for name in ("n1", "n2"):
                project.skep("node", "update", name, "--availability", "active")
    project.skep("node", "update", "n3", "--availability", "active")
    assert "canary-two" in project.skep("run", "report")
    project.skep("stack", "rm", "--volumes", "--force", "overtaken")


def test_read_only_makes_a_copy_only_of_a_mount_without_data(cluster: Cluster) -> None:
    stack = "services: {{web: {{{0}, volumes: ['./conf:/conf{1}', './data:/data{1}']}}}}"
    files = {"compose.yaml": stack.format(SERVICE, ""), "conf": "one\n", "data/seed": ""}
    project = cluster.project("released", files)
    assert "add ':ro'" in project.skep("deploy")
    shell(project, "released_web", "touch /data/written")
    project.write({"compose.yaml": stack.format(SERVICE, ":ro"), "conf": "two\n"})
    output = project.skep("deploy")
    assert "./conf: read-only copy" in output
    assert "./data stays in its volume" in output
    assert "without its data" not in output
    found = shell(project, "released_web", "cat /conf; ls -1 /data | cat").split()
    assert found == ["two", "seed", "written"]
    project.skep("rollback", "--force")
    assert shell(project, "released_web", "echo x >>/conf; cat /conf").split() == ["one", "x"]
    project.skep("stack", "rm", "--volumes", "--force", "released")
