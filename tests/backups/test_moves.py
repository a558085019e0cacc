"""Volume moves between real agents, with rsync."""

from __future__ import annotations

import mmap
import os
import pty
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from skep.client import OperationFailed
from skep.domain.rows.operations import OperationPhase
from tests.backups.conftest import MakeCluster
from tests.backups.node import mounted
from tests.compose.cluster import Cluster
from tests.support.dockerd import BUSYBOX
from tests.support.file_trees import NET_RAW, create_all_kinds, describe_tree
from tests.support.local_cluster import LocalCluster, eventually
from tests.support.moves import WITHIN_S, StatefulService

# A hole of this size keeps rsync busy until the test removes it.
ENDLESS_BYTES = 1 << 40


def wait_for_phase(cluster: LocalCluster, phase: OperationPhase) -> None:
    def has_arrived() -> bool:
        move = cluster.sdk.operations.list(include_finished=True)[-1]
        assert not move.is_finished, move
        return move.phase is phase

    eventually(has_arrived, WITHIN_S, phase.value)


def test_all_files_and_late_changes_arrive(cluster: LocalCluster) -> None:
    db = StatefulService(cluster, "kinds")
    root = db.directory(db.source) / "files"
    create_all_kinds(root)
    with (
        (root / "plain").open("r+b") as file,
        mmap.mmap(file.fileno(), 0) as mapped,
        db.delay_exit(),
    ):
        move = cluster.sdk.moves.start(db.volume, db.target)
        wait_for_phase(cluster, OperationPhase.STOPPING)
        before = os.stat(file.fileno())
        mapped[:4] = b"late"
        # Writes to a dirty page keep the time, but here the target syncs the same disk.
        os.utime(file.fileno(), ns=(before.st_atime_ns, before.st_mtime_ns))
        (root / "gone").unlink()
        shutil.rmtree(root / "directory/empty")
        (root / "directory/empty").symlink_to("/etc")
        (root / "split2").unlink()
        shutil.copy2(root / "split", root / "split2")
        (root / "program").write_bytes(b"new")
        os.setxattr(root / "program", "security.capability", NET_RAW)
        assert "is being moved" in cluster.run("why", db.name).stdout
    cluster.sdk.operations.wait(move.id)
    copy = db.directory(db.target) / "files"
    assert describe_tree(copy) == describe_tree(root)
    assert (copy / "sparse").stat().st_blocks < 1000
    assert (db.node(), db.events()) == (db.target, ["start", "stop", "start"])


def test_the_old_copy_is_kept_until_it_is_replaced_or_removed(cluster: LocalCluster) -> None:
    db = StatefulService(cluster, "back")
    cluster.skep("volume", "move", db.volume, db.target)
    assert f"old copy on {db.source}" in cluster.skep("volume", "ls")
    assert "completed" in cluster.skep("operation", "ls", "--all")
    assert "--overwrite" in cluster.run("volume", "move", db.volume, db.source).stderr
    cluster.skep("volume", "move", db.volume, db.source, "--overwrite")
    cluster.skep("volume", "rm", db.volume, "--retained", db.target, "--force")
    assert not db.directory(db.target).exists()
    assert (db.node(), db.events().count("stop")) == (db.source, 2)


def test_foreign_files_and_missing_space_fail_before_the_stop(cluster: LocalCluster) -> None:
    db = StatefulService(cluster, "full")
    target = db.directory(db.target)
    (target / "foreign").mkdir(parents=True)
    result = cluster.run("volume", "move", db.volume, db.target)
    assert result.returncode
    # The node or the leader rejects the move, depending on whether the copy has been reported.
    assert "unknown copy" in result.stderr
    assert "--overwrite" not in result.stderr
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1m", "small", target], check=True)
    try:
        result = cluster.run("volume", "move", db.volume, db.target, "--overwrite")
        assert "not enough space" in result.stderr
    finally:
        subprocess.run(["umount", target], check=True)
    assert (target / "foreign").exists()
    assert (db.node(), db.events()) == (db.source, ["start"])


def test_no_retain_deletes_first_only_if_that_makes_the_move_fit(cluster: LocalCluster) -> None:
    db = StatefulService(cluster, "tight")
    move, large = ("volume", "move", db.volume), os.urandom(20 << 20)
    (db.directory(db.source) / "large").write_bytes(large)
    db.directory(db.target).parent.mkdir(exist_ok=True)
    with mounted(db.directory(db.target), "-t", "tmpfs", "-o", "size=48m", "small") as target:
        (target / "old").write_bytes(large)
        eventually(lambda: f"unknown copy on {db.target}" in cluster.skep("volume", "ls"), WITHIN_S)
        assert "pass --no-retain" in cluster.run(*move, db.target, "--overwrite").stderr
        assert (target / "old").exists()
        cluster.skep(*move, db.target, "--overwrite", "--no-retain")
        assert sorted(os.listdir(target)) == ["large", "log"]

        home = db.directory(db.source)
        (home / "replaced").touch()
        (target / "delay").touch()
        back = cluster.sdk.moves.start(db.volume, db.source, overwrite=True, no_retain=True)
        wait_for_phase(cluster, OperationPhase.STOPPING)
        (replaced,) = home.parent.rglob("replaced")
        (target / "delay").unlink()
        cluster.sdk.operations.wait(back.id)
        eventually(lambda: not replaced.exists(), WITHIN_S, "the deletion")
        assert (home / "large").read_bytes() == large


def test_each_old_copy_on_the_same_node_is_really_deleted(cluster: LocalCluster) -> None:
    db = StatefulService(cluster, "twice")
    for source, target in ((db.source, db.target), (db.target, db.source), (db.source, db.target)):
        cluster.skep("volume", "move", db.volume, target)
        cluster.skep("volume", "rm", db.volume, "--retained", source, "--force")
        assert not db.directory(source).exists()


def start_endless_final_pass(cluster: LocalCluster, db: StatefulService) -> str:
    with db.delay_exit():
        move = cluster.sdk.moves.start(db.volume, db.target)
        wait_for_phase(cluster, OperationPhase.STOPPING)
        with (db.directory(db.source) / "endless").open("wb") as file:
            file.truncate(ENDLESS_BYTES)
    eventually(lambda: is_being_read(db.directory(db.source) / "endless"), WITHIN_S, "rsync")
    return move.id


def is_being_read(path: Path) -> bool:
    script = 'for fd in /proc/[0-9]*/fd/?; do [ "$fd" -ef "$0" ] && exit 0; done; exit 1'
    return subprocess.run(["sh", "-c", script, path], check=False).returncode == 0


def test_a_canceled_move_restarts_the_service_and_cleans_up(cluster: LocalCluster) -> None:
    db = StatefulService(cluster, "cancel")
    cluster.skep("operation", "cancel", start_endless_final_pass(cluster, db))
    assert db.node() == db.source
    eventually(lambda: not db.directory(db.target).exists(), WITHIN_S, "the deletion")
    eventually(lambda: not is_being_read(db.directory(db.source) / "endless"), WITHIN_S, "exit")


@pytest.mark.parametrize("victim", ["source", "target", "leader"])
def test_a_kill_during_the_final_pass(make_cluster: MakeCluster, victim: str) -> None:
    cluster = make_cluster(managers=3 if victim == "leader" else 1)
    db = StatefulService(cluster, "killed")
    move_id = start_endless_final_pass(cluster, db)
    name = {"source": db.source, "target": db.target, "leader": cluster.leader()}[victim]
    endless = (db.directory(db.source) / "endless").rename(cluster.home / "endless")
    cluster.kill(name)
    if victim == "leader":
        eventually(cluster.has_leader, WITHIN_S, "a leader")
        cluster.sdk.operations.wait(move_id)
    else:
        with pytest.raises(OperationFailed) as failure:
            cluster.sdk.operations.wait(move_id)
        move = failure.value.operation.move
        assert move is not None
        assert not move.is_committed
    if victim == "source":
        cluster.start(name)
    assert db.node() == (db.target if victim == "leader" else db.source)
    eventually(lambda: db.events() == ["start", "stop", "start"], WITHIN_S, "one restart")
    eventually(lambda: not is_being_read(endless), WITHIN_S, "rsync has exited")


def test_drain_asks_on_a_terminal_and_can_move_volumes(make_cluster: MakeCluster) -> None:
    cluster = make_cluster()
    db = StatefulService(cluster, "drain")
    drain = ("node", "update", db.source, "--availability", "drain")
    parent, child = pty.openpty()
    os.write(parent, b"n\n")
    command = (sys.executable, "-m", "skep.cli.main", *drain)
    assert subprocess.call(command, stdin=child, stderr=child, env=cluster.environ)
    assert b"Drain anyway?" in os.read(parent, 4096)
    os.close(parent)
    os.close(child)
    assert cluster.sdk.nodes.get(db.source).availability.value == "active"
    result = cluster.run(*drain)
    assert (result.returncode, "drain.1 is down until" in result.stderr) == (0, True)
    cluster.skep(*drain, "--move-volumes", "--wait")
    assert db.node() == db.target


STACK = """
services:
  db:
    image: {image}
    init: true
    command: sh -c 'echo start | tee -a /data/log >> /anonymous/log; exec sleep 1000'
    volumes: [data:/data, /anonymous]
volumes:
  data:
"""


def test_docker_volumes_move_together_once_the_image_is_available(machines: Cluster) -> None:
    for machine in machines.nodes:
        machine.execute("docker", "tag", BUSYBOX, "db:1")
    project = machines.project("shop", {"compose.yaml": STACK.format(image="db:1")})
    project.skep("stack", "deploy", "-c", "compose.yaml", "shop")
    (task,) = project.rows("service", "ps", "shop_db")
    target = next(machine for machine in machines.nodes if machine.name != task["node"])
    target.execute("docker", "rmi", "db:1")
    assert "was not moved" in project.run("volume", "move", "shop_data", target.name).stdout
    assert project.skep("exec", "shop_db", "cat", "/data/log").split() == ["start"]
    target.execute("docker", "tag", BUSYBOX, "db:1")
    eventually(lambda: not target.run("docker", "volume", "ls", "-q").stdout, WITHIN_S, "cleanup")
    project.skep("volume", "move", "shop_data", target.name)
    assert b"shop_db" in target.run("docker", "ps").stdout
    logs = project.skep("exec", "shop_db", "cat", "/data/log", "/anonymous/log")
    assert logs.split() == ["start"] * 4
    project.skep("volume", "rm", "shop_data", "--retained", task["node"], "--force")
