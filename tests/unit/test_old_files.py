"""Tests that the files of each release can still be read. See tests/data/README.md."""

from __future__ import annotations

import asyncio
import json
import subprocess
from contextlib import closing
from pathlib import Path
from typing import Any, cast

import msgspec
import pytest

from skep import __version__
from skep.cli.commands import cluster_backup
from skep.discovery import contexts
from skep.domain.rows.nodes import Node
from skep.manager.database.raft.offline import OfflineNode
from skep.manager.database.raft.storage.keystore import KeyStore
from skep.manager.database.store.core.tables import TABLES, Tables
from skep.manager.database.store.store import Store
from skep.manager.main import ConfigFile, initial_members
from skep.netproxy.endpoint_watcher import saved as endpoints
from skep.netproxy.network import saved as attachments
from skep.runtime.disk import RealDisk
from skep.runtime.env import real_env
from skep.worker.agent.state_store import StateStore
from skep.worker.engine.process.adapters.files import read_record
from skep.worker.session import manager_addresses

DATA = Path(__file__).parent.parent / "data"
CURRENT = DATA / f"release-{__version__}.tar.xz"


async def read_database(directory: Path) -> dict[str, Any]:
    """Return a manager's configuration, and the members and objects in its database."""
    config = msgspec.json.decode((directory / "manager.json").read_bytes(), type=ConfigFile)
    with closing(RealDisk(directory / "manager")) as disk:
        env = real_env("m1", cast(Any, None), disk)
        store = Store(env)
        keys = KeyStore(disk, env.rng)
        manager = OfflineNode(
            env, config.cluster_id, config.raft_id, initial_members(config), store, keys
        )
        with closing(manager):
            await manager.open()
            return {"config": config, "members": manager.members, "database": rows(store.tables)}


def rows(tables: Tables) -> dict[str, Any]:
    return {name: {row.id: row for row in tables.all(kind)} for name, kind in TABLES.items()}


def read_node_files(directory: Path, config: ConfigFile, worker: Node) -> dict[str, Any]:
    """Return the state that a node's agent and netproxy saved."""
    cluster_id = cast(Any, config.cluster_id)
    with closing(RealDisk(directory / "agent")) as agent:
        saved = {
            "state": StateStore.open(agent, cluster_id, worker.id).state.snapshot(),
            "managers": manager_addresses.load(agent, cluster_id),
        }
    with closing(RealDisk(directory / "netproxy")) as netproxy:
        saved["endpoints"] = endpoints.load(netproxy, cluster_id, worker.id)
        saved["attachments"] = attachments.load_attachments(netproxy, worker.id, cluster_id)[0]
    return saved | {
        "tasks": {task.name: read_record(task) for task in (directory / "tasks").iterdir()}
    }


def read_archive(directory: Path) -> dict[str, Any]:
    """Read the entire extracted archive with the current code."""
    contents = asyncio.run(read_database(directory))
    [w1] = [row for row in contents["database"]["node"].values() if row.name == "w1"]
    head, backup_store = cluster_backup.load(
        str(directory / "backup"), str(directory / "passphrase")
    )
    return {
        **contents,
        **read_node_files(directory, contents["config"], w1),
        "context": contexts.read((directory / "context.json").read_bytes(), "context.json"),
        "backup": {"head": head, "rows": rows(backup_store.tables)},
    }


def to_plain_json(value: Any) -> Any:
    """Convert an object to JSON values, including fields that have their default."""
    if isinstance(value, msgspec.Struct):
        return {name: to_plain_json(getattr(value, name)) for name in value.__struct_fields__}
    if isinstance(value, dict):
        return {msgspec.to_builtins(key): to_plain_json(child) for key, child in value.items()}
    if isinstance(value, list | tuple):
        return [to_plain_json(child) for child in value]
    return json.loads(msgspec.json.encode(value))


def differences(old: Any, new: Any, path: str = "") -> list[str]:
    """Return the paths at which `new` drops or changes a value in `old`. Additions are allowed."""
    if isinstance(old, dict) and isinstance(new, dict):
        return [
            difference
            for key, value in old.items()
            for difference in differences(value, new.get(key), f"{path}.{key}")
        ]
    if isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        pairs = enumerate(zip(old, new, strict=True))
        return [
            difference for n, pair in pairs for difference in differences(*pair, f"{path}[{n}]")
        ]
    return [] if old == new else [f"{path}: {old!r} became {new!r}"]


@pytest.mark.parametrize(
    "archive", sorted(DATA.glob("release-*.tar.xz")), ids=lambda path: path.name
)
def test_old_objects_decode_unchanged(archive: Path, tmp_path: Path) -> None:
    subprocess.run(("tar", "-xf", str(archive), "-C", str(tmp_path)), check=True)
    written = json.loads((tmp_path / "objects.json").read_text())
    assert all(written["database"][table] for table in ("service", "task", "secret", "user"))
    assert differences(written, to_plain_json(read_archive(tmp_path))) == []


def test_current_release_has_an_archive() -> None:
    assert CURRENT.exists(), "run `make samples`"
