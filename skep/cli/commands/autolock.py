"""`skep cluster unlock-key` and `skep unlock`."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import msgspec

from skep.cli.cluster import session
from skep.cli.errors import Exit, Failure
from skep.cli.parser.cluster import UnlockKeyOptions, UnlockOptions
from skep.cli.terminal import passphrase
from skep.client import Cluster
from skep.discovery.local import core
from skep.discovery.local.home import Home
from skep.errors import Rejected
from skep.manager.server.adapters import unlocking


@session.on_cluster
async def show(cluster: Cluster, options: UnlockKeyOptions) -> None:
    """Print the unlock key, optionally rotating it first."""
    key = await cluster.autolock.unlock_key()
    if not key:
        raise Failure(
            "autolock is off; enable it with 'skep cluster update --autolock'", Exit.REFUSED
        )
    if options.rotate:
        key = await cluster.autolock.rotate()
    print(key if options.quiet else format_unlock_key(key))
    if options.rotate and not options.quiet:
        print("Keep the old key until all managers that are currently stopped have been started.")


def format_unlock_key(key: str) -> str:
    """Return the unlock key with instructions for using it."""
    return (
        "autolock is on: after a manager restarts, run 'skep unlock' and provide this key:\n\n    "
        f"{key}\n\nStore this key outside the cluster. Without it, managers cannot restart."
    )


INSTALLED = Path("/etc/skep/manager.json")


def unlock(options: UnlockOptions) -> None:
    """Send the unlock key to all locked managers on this machine."""
    locked = _filter_locked(_managers(options))
    if not locked:
        raise Failure("no locked manager found on this machine", Exit.REFUSED)
    key = passphrase.unlock_key(options.key_file)
    failures = []
    for name, data_dir in locked:
        try:
            unlocking.unlock(data_dir, key)
        except (Rejected, OSError) as error:
            failures.append(f"{name}: {error}")
        else:
            print(f"{name} is unlocked")
    if failures:
        raise Failure(failures[0], Exit.REFUSED, others=tuple(failures[1:]))


def _managers(options: UnlockOptions) -> list[tuple[str, Path]]:
    """Return the name and data directory of each manager. Raises Failure or OSError."""
    if options.config is not None:
        return [_installed(Path(options.config))]
    home = Home(options.cluster)
    plan = home.load()
    if plan is not None:
        return _local(home, plan)
    if INSTALLED.exists():
        return [_installed(INSTALLED)]
    home.require()
    return []


def locked_managers(home: Home, plan: core.LocalCluster) -> list[tuple[str, Path]]:
    """Return the name and data directory of each locked manager of a local cluster."""
    return _filter_locked(_local(home, plan))


def _filter_locked(managers: list[tuple[str, Path]]) -> list[tuple[str, Path]]:
    return [(name, data_dir) for name, data_dir in managers if unlocking.is_waiting(data_dir)]


def _local(home: Home, plan: core.LocalCluster) -> list[tuple[str, Path]]:
    return [
        (process.name, Path(home.config(plan, process)["data_dir"]))
        for process in core.processes(plan)
        if process.kind is core.Kind.MANAGER
    ]


def _installed(path: Path) -> tuple[str, Path]:
    try:
        config = msgspec.json.decode(path.read_bytes(), type=dict[str, Any])
        return config["name"], Path(config["data_dir"])
    except (msgspec.DecodeError, KeyError) as error:
        raise Failure(f"{path}: invalid manager.json: {error}", Exit.USAGE) from None
