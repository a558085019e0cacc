"""`skep cluster autolock` and `unlock-key`, and `skep unlock`, which unlocks managers after a
restart."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import msgspec

from skep.cli.cluster import session
from skep.cli.errors import Exit, Failure
from skep.cli.parser.cluster import AutolockOptions, UnlockKeyOptions, UnlockOptions
from skep.cli.terminal import passphrase
from skep.client import Cluster
from skep.discovery.local import core
from skep.discovery.local.home import Home
from skep.errors import Rejected
from skep.manager.adapters import unlocking


@session.on_cluster
async def switch(cluster: Cluster, options: AutolockOptions) -> None:
    """Turn autolock on, and show the unlock key; or off."""
    if options.state == "off":
        await cluster.autolock.turn_off()
        print("autolock is off: managers restart without a key")
    else:
        print(explained(await cluster.autolock.turn_on()))


@session.on_cluster
async def show(cluster: Cluster, options: UnlockKeyOptions) -> None:
    """Show the unlock key, or a new one."""
    key = await cluster.autolock.unlock_key()
    if not key:
        raise Failure("autolock is off; turn it on: skep cluster autolock on", Exit.REFUSED)
    if options.rotate:
        key = await cluster.autolock.rotate()
    print(key if options.quiet else explained(key))
    if options.rotate and not options.quiet:
        print("Keep the old key, too, until managers that are stopped now have been started.")


def explained(key: str) -> str:
    """The unlock key with an explanation."""
    return (
        "autolock is on: managers that restart wait for 'skep unlock' with this key:\n\n"
        f"    {key}\n\n"
        "Keep it outside of the cluster. Without it, no manager can restart."
    )


INSTALLED = Path("/etc/skep/manager.json")


def unlock(options: UnlockOptions) -> None:
    """Give the key to all managers that wait for it."""
    locked = _waiting(_managers(options))
    if not locked:
        raise Failure("no manager here waits for the unlock key", Exit.REFUSED)
    key = passphrase.unlock_key(options.unlock_key_file)
    failures = []
    for name, folder in locked:
        try:
            unlocking.unlock(folder, key)
        except (Rejected, OSError) as error:
            failures.append(f"{name}: {error}")
        else:
            print(f"{name} is unlocked")
    if failures:
        raise Failure(failures[0], Exit.REFUSED, others=tuple(failures[1:]))


def _managers(options: UnlockOptions) -> list[tuple[str, Path]]:
    """Names and data folders. Raises Failure, OSError."""
    if options.config is not None:
        return [_installed(Path(options.config))]
    of = Home(options.cluster)
    plan = of.load()
    if plan is not None:
        return _local(of, plan)
    if INSTALLED.exists():
        return [_installed(INSTALLED)]
    of.require()
    return []


def waiting(of: Home, plan: core.LocalCluster) -> list[tuple[str, Path]]:
    """Names and data folders of a local cluster's managers that wait for the unlock key."""
    return _waiting(_local(of, plan))


def _waiting(managers: list[tuple[str, Path]]) -> list[tuple[str, Path]]:
    return [(name, folder) for name, folder in managers if unlocking.is_waiting(folder)]


def _local(of: Home, plan: core.LocalCluster) -> list[tuple[str, Path]]:
    return [
        (process.name, Path(of.config(plan, process)["data_dir"]))
        for process in core.processes(plan)
        if process.kind is core.Kind.MANAGER
    ]


def _installed(path: Path) -> tuple[str, Path]:
    try:
        config = msgspec.json.decode(path.read_bytes(), type=dict[str, Any])
        return config["name"], Path(config["data_dir"])
    except (msgspec.DecodeError, KeyError) as error:
        raise Failure(f"{path}: not a manager.json: {error}", Exit.USAGE) from None
