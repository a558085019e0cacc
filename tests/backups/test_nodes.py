"""The built-in `nodes` destination on a real cluster."""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path

from tests.backups.conftest import MakeCluster
from tests.backups.stacks import MIB, PAGE, WAIT_S, back_up, deploy
from tests.support.local_cluster import LocalCluster, eventually


def find_repositories(cluster: LocalCluster, stack: str) -> dict[str, Path]:
    """Return a stack's repositories by node."""
    configs = cluster.home.glob(f"default/**/backups/volumes/{stack}/*/config")
    return {config.parents[4].name: config.parent for config in configs}


def read_usage(cluster: LocalCluster, stack: str) -> int:
    rows = cluster.rows("backup", "destination", "ls", "--size")
    return sum(row["used_bytes"] for row in rows if row["stack"] == stack)


def test_full_store(make_cluster: MakeCluster, tmp_path: Path) -> None:
    cluster = make_cluster()
    cluster.skep("backup", "destination", "set", "nodes", "--limit=50M")
    file = deploy(cluster, "shop")
    content = file.read_bytes()
    back_up(cluster, "shop")
    [good] = cluster.rows("backup", "ls", "shop")
    [(node, repository)] = find_repositories(cluster, "shop").items()
    assert node != "w1"

    file.write_bytes(os.urandom(60 * MIB))
    result = cluster.run("backup", "run", "shop", within_s=WAIT_S)
    assert result.returncode != 0
    assert f"node {node}: its limit" in result.stderr
    assert cluster.rows("backup", "ls", "shop") == [good]
    deploy(cluster, "blog")
    back_up(cluster, "blog")
    eventually(lambda: MIB < read_usage(cluster, "shop") < 2 * MIB, WAIT_S, "the cleanup")

    [script] = re.findall(r"cd /var/lib/skep-agent/backups\n([^`]+)", PAGE.read_text())
    script = script.replace("volumes/STACK/NAME", good["repository"])
    script = script.replace("SNAPSHOT", good["snapshot"]).replace("/tmp/restored", str(tmp_path))
    environ = {**cluster.environ, "RECOVERY_KEY": cluster.skep("backup", "key").strip()}
    subprocess.run(("sh", "-ec", script), cwd=repository.parents[2], env=environ, check=True)
    assert [path.read_bytes() == content for path in tmp_path.rglob("file")] == [True]

    file.write_bytes(os.urandom(MIB))
    back_up(cluster, "shop")
    cluster.skep("backup", "destination", "set", "nodes", "--limit=1M")
    cluster.skep("backup", "rm", "-f", good["id"])
    eventually(lambda: read_usage(cluster, "shop") < 2 * MIB, WAIT_S, "pruning above the limit")
    [last] = cluster.rows("backup", "ls", "shop")
    cluster.skep("backup", "rm", "-f", last["id"])
    eventually(lambda: not repository.exists(), WAIT_S, "the deletion of the repository")


def test_lost_store(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(workers=3)
    file = deploy(cluster, "shop")
    back_up(cluster, "shop")
    [(store, repository)] = find_repositories(cluster, "shop").items()

    # The store dies while the worker holds its lock.
    file.write_bytes(os.urandom(100 * MIB))
    packs = set(repository.glob("data/*/*"))
    cluster.skep("backup", "run", "--detach", "shop")
    eventually(lambda: set(repository.glob("data/*/*")) - packs, WAIT_S, "the upload")
    cluster.kill(store)
    file.write_bytes(b"small")
    eventually(lambda: f"{store}, which is down" in cluster.skep("backup", "ls"), WAIT_S)
    back_up(cluster, "shop")
    assert find_repositories(cluster, "shop").keys() == {"w2", "w3"}

    assert "backup" in cluster.run("node", "rm", store).stderr
    cluster.skep("node", "rm", "--force", store)
    eventually(lambda: "unavailable" not in cluster.skep("backup", "ls"), WAIT_S)
    content = file.read_bytes()
    file.write_bytes(b"changed")
    cluster.skep("backup", "restore", "shop_data", "-y", within_s=WAIT_S)
    assert file.read_bytes() == content


def read_resources(pid: int) -> tuple[int, int]:
    """Return a process's peak memory in MiB, and its number of file descriptors.

    gRPC connections are not counted, because they stay open until the next garbage collection.
    """
    sockets = subprocess.check_output(("ss", "-tanp", "sport = :7410 or dport = :7410"), text=True)
    [peak_kib] = re.findall(r"VmHWM:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())
    return int(peak_kib) // 1024, len(os.listdir(f"/proc/{pid}/fd")) - sockets.count(f"pid={pid},")


def test_sustained_transfer_uses_bounded_resources(make_cluster: MakeCluster) -> None:
    cluster = make_cluster()
    file = deploy(cluster, "shop")
    back_up(cluster, "shop")
    pids = {row["name"]: row["pid"] for row in cluster.processes()}
    before = {name: read_resources(pid) for name, pid in pids.items()}
    for index in range(10):
        file.with_name(str(index)).write_bytes(os.urandom(60 * MIB))
    back_up(cluster, "shop")
    eventually(
        lambda: all(read_resources(pid)[1] <= before[name][1] + 2 for name, pid in pids.items()),
        60.0,
        "connections to close",
    )
    for name, pid in pids.items():
        print(name, before[name], read_resources(pid))
        assert read_resources(pid)[0] < before[name][0] + 100, name


def test_move_to_the_store_and_cluster_backup(make_cluster: MakeCluster) -> None:
    cluster = make_cluster()
    deploy(cluster, "shop")
    cluster.skep("service", "update", "shop_db", "--constraint-rm=node.hostname == w1")
    cluster.skep("backup", "policy", "--schedule=0 0 29 2 *")
    back_up(cluster, "shop")
    assert cluster.rows("backup", "ls", "cluster")
    assert find_repositories(cluster, "shop").keys() == {"w2"}
    cluster.skep("volume", "move", "shop_data", "w2", within_s=WAIT_S)
    eventually(lambda: cluster.sdk.backups.list("shop").series[0].due_at_ns, 60.0, "a replacement")
    back_up(cluster, "shop")
    assert find_repositories(cluster, "shop").keys() == {"w1", "w2"}
