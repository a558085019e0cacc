"""Relative bind mounts, deployed from a machine that is not a node."""

from __future__ import annotations

import random
import shutil

from tests.compose.cluster import SERVICE, Cluster, shell


def test_read_only_content_is_shipped_updated_and_rolled_back(cluster: Cluster) -> None:
    stack = f"""
services:
  web:
    {{{SERVICE}, user: "1234", volumes: [
      "./site:/site:ro", "./app.ini:/app.ini:ro", "./cache:/site/var/cache",
      "./app.ini:/site/etc/app.ini:ro"]}}
"""
    files = {"site/run.sh": "#!/bin/sh\necho ran", "site/empty/": "", "app.ini": "hunter2"}
    project = cluster.project("ship", {"compose.yaml": stack, **files})
    (project.path / "site/run.sh").chmod(0o700)
    (project.path / "site/link").symlink_to("run.sh")
    (project.path / "site/large").write_bytes(random.Random(0).randbytes(3_000_000))
    plan = project.run("plan", "-p", "ship")
    assert "./site: read-only copy" in plan.stdout
    assert "./cache: new volume ship:./cache" in plan.stdout
    project.skep("deploy", "-p", "ship")
    script = (
        "/site/link; cat /app.ini /site/etc/app.ini; ls /site/empty; echo; wc -c </site/large; "
        "touch /site/var/cache/x; ! touch /site/x 2>/dev/null"
    )
    assert shell(project, "ship_web", script).split() == ["ran", "hunter2hunter2", "3000000"]
    project.skep("plan", "-p", "ship")
    assert "hunter2" not in project.skep("service", "inspect", "ship_web")

    (project.path / "app.ini").write_text("changed")
    project.skep("deploy", "-p", "ship")
    assert shell(project, "ship_web", "cat /app.ini; ls /site/var/cache").strip() == "changedx"
    project.skep("rollback", "--force", "-p", "ship")
    assert shell(project, "ship_web", "cat /app.ini").strip() == "hunter2"
    project.skep("stack", "rm", "--volumes", "--force", "ship")
    (kept,) = (row["name"] for row in project.rows("volume", "ls") if "ship_" in str(row))
    assert kept.startswith("ship_cache-")
    project.skep("volume", "rm", "--force", kept)
    for node in cluster.nodes:
        assert b"/project " not in node.run("cat", "/proc/mounts").stdout


def test_writable_content_is_seeded_and_shared(cluster: Cluster) -> None:
    cluster.add_user("seeder", "--role", "deployer")
    stack = f"""
services:
  app: {{{SERVICE}, user: nobody, volumes: ["./data:/data", "./app.ini:/app.ini"]}}
  logs: {{{SERVICE}, volumes: ["./data/logs:/logs:ro", "./app.ini:/app.ini:ro"]}}
"""
    files = {"compose.yaml": stack, "data/seed": "one\n", "app.ini": "a\n"}
    project = cluster.project("seed", files)
    project.skep("deploy", "-p", "seed", "--context", "seeder")
    shell(project, "seed_app", "echo two >>/data/seed; echo b >>/app.ini; echo c >/data/logs/log")
    assert shell(project, "seed_logs", "cat /app.ini /logs/log").split() == ["a", "b", "c"]

    (project.path / "data/seed").write_text("local\n")
    result = project.run("deploy", "-p", "seed", "--context", "seeder")
    assert "./data/seed changed both in the project and on the node" in result.stdout
    project.skep("stack", "rm", "seed")
    shutil.rmtree(project.path / "data")

    # Another checkout mounts the parent directory, and no longer mounts ./data itself.
    stack = f"""
services:
  app: {{{SERVICE}, volumes: [".:/project:ro", "./data/logs:/logs"]}}
"""
    other = cluster.project("elsewhere/seed", {"compose.yaml": stack, "app.ini": "local\n"})
    other.skep("deploy", "-p", "seed")
    script = "cat /project/data/seed /project/app.ini /logs/log"
    assert shell(other, "seed_app", script).split() == ["one", "two", "a", "b", "c"]
    other.skep("stack", "rm", "--volumes", "--force", "seed")


def test_replicas_share_a_volume_and_wait_for_it_during_a_drain(cluster: Cluster) -> None:
    stack = f"services: {{app: {{{SERVICE}, deploy: {{replicas: 2}}, volumes: ['./data:/data']}}}}"
    project = cluster.project("replicas", {"compose.yaml": stack, "data/seed": ""})
    assert "will not see the same files" not in project.skep("deploy", "-p", "replicas")
    project.skep("service", "scale", "replicas_app=3")
    (node,) = {row["node"] for row in project.rows("service", "ps", "replicas_app")}
    shell(project, "replicas_app.3", "mv /data/seed /data/written")
    project.skep("node", "update", node, "--availability", "drain")
    project.skep("node", "update", node, "--availability", "active")
    project.skep("deploy", "-p", "replicas")
    assert shell(project, "replicas_app.1", "ls /data").split() == ["written"]
    project.skep("stack", "rm", "--volumes", "--force", "replicas")


def test_later_mounts_are_seeded_and_data_survives_prune_and_restore(cluster: Cluster) -> None:
    stack = """
services:
  app: {{{}, user: "1234", volumes: ["./data:/data", "./app.ini:/app.ini"{}]}}
"""
    files = {"compose.yaml": stack.format(SERVICE, ""), "data/seed": "s\n", "app.ini": "a\n"}
    project = cluster.project("later", files)
    project.skep("deploy", "-p", "later")
    shell(project, "later_app", "echo b >>/app.ini; rm /data/seed")
    for node in cluster.nodes:
        assert b"later_" not in node.run("docker", "volume", "ls").stdout

    added = ', "./data/new.ini:/new.ini", "./data/etc/conf:/conf"'
    files = {"data/new.ini": "n\n", "data/etc/conf/x": "x\n"}
    project.write({"compose.yaml": stack.format(SERVICE, added), **files})
    project.skep("deploy", "-p", "later", "--use-local", "data/new.ini", "--use-local", "data/etc")
    script = "echo m >>/new.ini; echo y >>/conf/x; cat /data/new.ini /conf/x /app.ini; ls /data"
    found = shell(project, "later_app", script).split()
    assert found == ["n", "m", "x", "y", "a", "b", "etc", "new.ini"]

    (name,) = (
        row["name"] for row in project.rows("volume", "ls") if "later_app-ini" in row["name"]
    )
    project.skep("volume", "export", name, "backup.tar")
    shell(project, "later_app", "echo lost >/app.ini")
    project.skep("service", "scale", "later_app=0")
    project.skep("volume", "import", name, "backup.tar")
    project.skep("service", "scale", "later_app=1")
    assert shell(project, "later_app", "echo c >>/app.ini; cat /app.ini").split() == ["a", "b", "c"]
    project.skep("stack", "rm", "--volumes", "--force", "later")


def test_another_path_needs_a_confirmation_only_in_place_of_data(cluster: Cluster) -> None:
    project = cluster.project("moving", {"conf/a": "1", "etc/a": "1"})

    def deploy(*mounts: str, flags: tuple[str, ...] = (), code: int = 0) -> str:
        project.write({"compose.yaml": f"services: {{app: {{{SERVICE}, volumes: {[*mounts]}}}}}"})
        return project.skep("up", *flags, codes=(code,))

    deploy("./conf:/conf", "./data:/data")
    shell(project, "moving_app", "echo kept >/data/row")
    deploy("./etc:/conf", "./data:/data")
    for command in (("stop",), ("down", "--yes")):
        project.skep(*command)
        assert "mount ./data at /data again, instead of ./date" in deploy("./date:/data", code=2)
    deploy("./date:/data", flags=("--accept-new-storage",))
    assert shell(project, "moving_app", "ls /data").split() == []
    deploy("./data:/data")
    assert shell(project, "moving_app", "cat /data/row").split() == ["kept"]
    project.skep("stack", "rm", "moving")
