"""Reads and writes the samples of each release's files and messages. See tests/data/README.md."""

from __future__ import annotations

import asyncio
import enum
import json
import lzma
import subprocess
import typing
from contextlib import closing
from pathlib import Path
from typing import Any, cast

import msgspec

from skep import __version__
from skep.api import codec
from skep.api.codec import unwrap_type
from skep.api.descriptors import api_types, list_reachable
from skep.cli.commands import cluster_backup
from skep.discovery import contexts
from skep.domain.base import Pairs, Struct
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
from tests.support.domain import minimal_instance

DATA = Path(__file__).parent.parent / "data"
CURRENT_FILES = DATA / f"release-{__version__}.tar.xz"
Samples = dict[str, list[tuple[bytes, Any]]]
"""Encoded messages of each type, with the values of all their fields, including defaults."""
CURRENT_MESSAGES = DATA / f"messages-{__version__}.xz"
SIMPLE: dict[Any, Any] = {int: 1 << 40, float: 0.5, str: "é", bytes: b"\xff"}
GONE = "a removed field"

CHANGED: dict[str, str] = {
    "ListenRecord.waived_slots": "A record without a listener implies a waived task.",
    "RecoveryPlan.service": "Only clients read plans, and their recovery methods are removed.",
    "Service.awaits_dependencies": "It was set only during a split, which is now rejected.",
    "Shipment.untracked_version": "Untracked files are no longer rolled back.",
    **{
        f"Volume.{name}": "converted to Volume.ledger, which test_conversions.py checks"
        for name in (
            *("locations", "former_locations", "lost", "survivors", "copies", "retained_copies"),
            *("abandoned_copy_ids", "partly_restored_on"),
        )
    },
    "UpdateStatus.rollback_spec": "A rollback no longer keeps individual fields of later changes.",
    **dict.fromkeys(
        (
            *("Stack.suspended_update", "Stack.unreleased", "ReleaseWatch.release"),
            *("StackRevision.released", "StackRevision.replaces", "StackRevision.is_unfinished"),
            *("StackUpdate.removed_writers", "StackUpdate.restorable", "StackUpdate.is_restart"),
            *("StackUpdate.interrupted_revision", "StackUpdate.rollback_message"),
            *("ServiceChange.keep_on_failure", "ServiceChange.replicas_before"),
        ),
        "replaced by Release rows, which test_old_releases.py checks",
    ),
}
"""Fields, as "Type.field", that are no longer read as they were written, and why that is safe."""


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


def unpack(archive: Path, directory: Path) -> None:
    """Extract a release's sample into a directory."""
    # tar needs a separate package for xz, and Debian 12's tarfile module has no extraction filters.
    data = lzma.decompress(archive.read_bytes())
    subprocess.run(("tar", "--extract"), input=data, cwd=directory, check=True)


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
    """Return where the object `new` drops or changes a value of the JSON `old`.

    Additions are allowed, and so are the fields in `CHANGED`.
    """
    if isinstance(old, dict) and isinstance(new, msgspec.Struct):
        fields = msgspec.structs.asdict(new)
        parts = [
            (value, fields.get(key, GONE), f"{type(new).__name__}.{key}")
            for key, value in old.items()
        ]
    elif isinstance(old, dict) and isinstance(new, dict):
        items = {msgspec.to_builtins(key): child for key, child in new.items()}
        parts = [(value, items.get(key), f"{path}.{key}") for key, value in old.items()]
    elif isinstance(old, list) and isinstance(new, list | tuple) and len(old) == len(new):
        parts = [(value, child, path) for value, child in zip(old, new, strict=True)]
    else:
        return [] if old == to_plain_json(new) else [f"{path}: {old!r} became {new!r}"]
    return [problem for part in parts if part[2] not in CHANGED for problem in differences(*part)]


def list_kinds() -> list[type[Struct]]:
    """Return the types of all messages and rows."""
    kinds = dict.fromkeys((*api_types(), *list_reachable(TABLES.values())))
    return [kind for kind in kinds if issubclass(kind, Struct)]


def samples() -> Samples:
    """Return, for each type, a minimal object and enough full objects to cover every enum value."""
    return {
        kind.__name__: [
            (codec.encode(sample), to_plain_json(sample))
            for sample in (
                minimal_instance(kind),
                *(full(kind, variant) for variant in range(_variant_count(kind))),
            )
        ]
        for kind in list_kinds()
    }


def _variant_count(kind: type[Struct]) -> int:
    kinds = (unwrap_type(field.type) for field in msgspec.structs.fields(kind))
    return max(
        (len(field_type) for field_type in kinds if isinstance(field_type, enum.EnumMeta)),
        default=1,
    )


def full(kind: type[Struct], variant: int = 0, parents: tuple[type, ...] = ()) -> Any:
    """Return an object in which every field has a non-default value, if its type has one.

    Recursive types are not nested.
    """

    def value(field_type: Any, default: Any) -> Any:
        field_type = unwrap_type(field_type)
        if field_type == Pairs:
            return (("key", "value"),)
        if typing.get_origin(field_type) is tuple:
            inner = unwrap_type(typing.get_args(field_type)[0])
            return () if inner in (kind, *parents) else (value(inner, None),)
        if field_type is bool:
            return default is not True
        if isinstance(field_type, enum.EnumMeta):
            return list(field_type)[variant % len(field_type)]
        if field_type in SIMPLE:
            return SIMPLE[field_type]
        return (
            None if field_type in (kind, *parents) else full(field_type, parents=(*parents, kind))
        )

    fields = msgspec.structs.fields(kind)
    return kind(**{field.name: value(field.type, field.default) for field in fields})


def write_samples() -> None:
    """Write the samples of the current version."""
    CURRENT_MESSAGES.write_bytes(lzma.compress(msgspec.msgpack.encode(samples())))
