"""The only manager is reverted to a snapshot of its disk, together with its own agent."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

from tests.support.local_cluster import eventually, is_alive
from tests.support.machines import SOON_S, DirectoryMachine, join, machines, nodes


def deploy(manager: DirectoryMachine, directory: Path, *flags: str, **releases: str) -> None:
    placement = {"placement": {"constraints": ["node.role==worker"]}}
    services = {
        name: {
            "command": ["sh", "-c", f"echo {name} {release}; exec sleep 9999"],
            "deploy": placement,
        }
        for name, release in releases.items()
    }
    (directory / "stack.yml").write_text(json.dumps({"services": services}))
    manager.skep("stack", "deploy", *flags, "-c", str(directory / "stack.yml"), "shop")


def list_pids(manager: DirectoryMachine) -> set[int]:
    rows = manager.rows("stack", "ps", "shop")
    return {row["pid"] for row in rows if row["pid"] and is_alive(row["pid"])}


def test_workers_are_left_alone_until_the_cluster_is_resumed(tmp_path: Path) -> None:
    with machines(tmp_path, 3) as (manager, worker, late):
        manager.init()
        manager.start()
        eventually(lambda: nodes(manager) == {"n1": "ready"}, SOON_S, "the manager")
        join(manager, worker, "worker")
        deploy(manager, tmp_path, db="v1")
        state, snapshot = manager.root / "var/lib", tmp_path / "snapshot"
        manager.stop()
        shutil.copytree(state, snapshot, ignore=shutil.ignore_patterns("*.sock"), symlinks=True)
        manager.start()
        eventually(lambda: nodes(manager), SOON_S, "the restart")
        deploy(manager, tmp_path, db="v2", ledger="v2")
        pids = list_pids(manager)
        assert len(pids) == 2
        join(manager, late, "worker")

        manager.stop()
        shutil.copytree(snapshot, state, dirs_exist_ok=True, symlinks=True)
        for path in sorted(state.rglob("*"), reverse=True):
            if path.is_file() and not (snapshot / path.relative_to(state)).exists():
                path.unlink()
        manager.start()
        eventually(lambda: nodes(manager) == {"n1": "ready", "n2": "ahead"}, SOON_S, "the report")
        eventually(lambda: "unknown nodes" in manager.run("node", "ls").stderr, SOON_S, "n3")
        assert "an older state than n2" in manager.run("cluster", "status").stderr
        assert "n2 is ahead of the managers" in manager.run("why", "shop_db").stdout
        rejection = manager.run("cluster", "resume").stderr
        assert "shop_db on n2 would be changed" in rejection
        assert "shop_ledger on n2 would be stopped" in rejection

        deploy(manager, tmp_path, "--detach", db="v2", ledger="v2")
        assert all(map(is_alive, pids))
        assert "n2" in manager.skep("cluster", "resume")
        eventually(lambda: len(list_pids(manager) - pids) == 2, SOON_S, "the new tasks")
        assert not any(map(is_alive, pids))
        assert "v1" not in manager.skep("service", "logs", "shop_db").partition("v2")[2]
        late.stop()
        late.skep("leave", "--force")
        join(manager, late, "worker")
        for machine in (worker, late):
            machine.stop()
            machine.skep("leave", "--force")
