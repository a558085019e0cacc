"""`skep cluster force-new`: recovers from lost quorum using a single manager."""

from __future__ import annotations

import asyncio
import ssl
import sys
from collections.abc import Iterable, Sequence
from contextlib import closing
from datetime import datetime
from pathlib import Path

import msgspec

from skep.cli.commands import cluster_backup
from skep.cli.errors import Exit, Failure
from skep.cli.parser.cluster import ClusterRecoverOptions
from skep.cli.terminal import output, passphrase, prompt
from skep.client.adapters.join import fetch_certificate_chain
from skep.discovery.local import core, processes
from skep.discovery.local.home import Home
from skep.domain.address import parse_address
from skep.domain.base import SECOND_NS
from skep.domain.identity import Role
from skep.errors import Fatal, Rejected
from skep.identity.certificates import read_caller
from skep.localcluster import cluster as local
from skep.machine.managerdisk import manager_disk
from skep.manager.database.raft.core.members import Member
from skep.manager.database.raft.offline import OfflineNode
from skep.manager.database.raft.storage.keystore import KeyStore
from skep.manager.database.store.core.command import Database
from skep.manager.database.store.core.snapshot import Loader
from skep.manager.database.store.store import Store
from skep.manager.main import ConfigFile, initial_members
from skep.rpc.transport import GrpcTransport
from skep.runtime.env import real_env


def recover(options: ClusterRecoverOptions) -> None:
    """Show a manager's state, ask for confirmation, and make it the only manager."""
    if options.config is None:
        _recover_local(options, Home(options.cluster))
        return
    if options.manager is not None:
        raise Failure(
            "specify either a manager of the local cluster or --config, not both", Exit.USAGE
        )
    config = _parse_config(Path(options.config).read_bytes(), options.config)
    others = _force_new_cluster(config, options, "")
    print(f"{config.name} is now the only manager. Next steps:")
    print("  start it: systemctl start skep-manager")
    print(f"  never restart {others} with their old data")
    print("  add two new managers: skep join-token manager, or skep node promote")


def _recover_local(options: ClusterRecoverOptions, home: Home) -> None:
    with home.locked():
        plan = home.require()
        survivor = _survivor(home, plan, options.manager)
        (process,) = core.select_processes(plan, (survivor.name,))
        local.stop(
            [s.running for s in processes.states(home, plan) if s.process == process and s.running]
        )
        config = _parse_config(msgspec.json.encode(home.config(plan, process)), survivor.name)
        try:
            _force_new_cluster(config, options, " and delete their local data")
            for node in plan.managers():
                if node != survivor:
                    local.remove_node(home, home.require(), node)
        finally:
            plan = home.require()
            local.start(home, plan, core.select_processes(plan, (survivor.name,)), output.warn)
    print(
        f"{survivor.name} is now the only manager; to add more, run: skep node add --role "
        f"manager{home.option}"
    )


def _survivor(home: Home, plan: core.LocalCluster, name: str | None) -> core.LocalNode:
    """Return the manager to recover from. Raises Failure if other managers are running."""
    names = [node.name for node in plan.managers()]
    if name is None or name not in names:
        problem = (
            "specify the manager to recover from" if name is None else f"manager {name} not found"
        )
        raise Failure(f"{problem}; available managers: {', '.join(names)}", Exit.USAGE)
    running = [
        state.process.node.name
        for state in processes.states(home, plan)
        if state.running and state.process.kind is core.Kind.MANAGER and state.process.name != name
    ]
    if running:
        raise Failure(_still_running_message(running, "skep node demote NAME"), Exit.REFUSED)
    return next(node for node in plan.managers() if node.name == name)


def _still_running_message(names: Sequence[str], remove: str) -> str:
    """Return the error message for attempting recovery while other managers are running."""
    return (
        f"{' and '.join(names)} {'is' if len(names) == 1 else 'are'} still running. If the "
        f"remaining managers form a majority, remove the lost ones instead: {remove}. Otherwise, "
        "stop all managers and recover the one with the most recent last entry (highest term, "
        "then highest index)"
    )


def _parse_config(data: bytes, source: str) -> ConfigFile:
    try:
        return msgspec.json.decode(data, type=ConfigFile)
    except msgspec.DecodeError as error:
        raise Failure(f"{source}: {error}", Exit.USAGE) from None


def _force_new_cluster(
    config: ConfigFile, options: ClusterRecoverOptions, question_suffix: str
) -> str:
    """Make one manager the only member, and return the removed managers' names. Raises Failure."""

    async def run_recovery() -> str:
        with manager_disk(Path(config.data_dir)) as disk:
            env = real_env(config.name, GrpcTransport(), disk)
            store = Store(env)
            keys = KeyStore(disk, env.rng)
            if keys.is_locked:
                keys.unlock(passphrase.unlock_key(options.key_file))
            survivor = OfflineNode(
                env, config.cluster_id, config.raft_id, initial_members(config), store, keys
            )
            with closing(survivor):
                await survivor.open()
                members = survivor.members.members
                names = sorted(
                    member.name for member in members if member.raft_id != config.raft_id
                )
                others = ", ".join(names)
                if not others:
                    raise Rejected(f"{config.name} is already the only manager; start it normally")
                _print_state(config.name, others, survivor.last_entry, store)
                # If the other managers form a majority, they keep running and the cluster splits in
                # two. Nodes would then follow this manager, because its term is higher.
                if running := await running_managers(members, config.cluster_id, config.raft_id):
                    raise Rejected(_still_running_message(running, "skep node demote NAME"))
                _confirm(options, f"Recover from {config.name}, remove {others}{question_suffix}?")
                await survivor.force_new_cluster()
                return others

    try:
        return asyncio.run(run_recovery())
    except (OSError, Fatal, Rejected) as error:
        raise Failure(f"nothing was changed: {error}", Exit.REFUSED) from None


def _print_state(name: str, others: str, last_entry: tuple[int, int], store: Store) -> None:
    database = _load_database(store)
    last = datetime.fromtimestamp(database.wall_ns / SECOND_NS).astimezone()
    print(f"{name} has all data up to version {database.version}:")
    print(f"  last write  {last:%Y-%m-%d %H:%M:%S %z}")
    print("  last entry  term {}, index {}".format(*last_entry))
    print(f"  objects     {cluster_backup.summarize_contents(database)}")
    print(f"Later writes that reached only {others} will be lost.")


def _load_database(store: Store) -> Database:
    loader = Loader()
    for piece in store.snapshot():
        loader.add(piece)
    return loader.finish(store.version)


def _confirm(options: ClusterRecoverOptions, question: str) -> None:
    if options.yes:
        return
    if not sys.stdin.isatty():
        raise Rejected("cannot prompt for confirmation without a terminal; use --yes")
    if not prompt.is_confirmed(question):
        raise Rejected("canceled by user")


# Running managers are detected by their server certificates. No client certificate is used, because
# this manager's key may be locked.
async def running_managers(
    members: Iterable[Member], cluster_id: str, own_raft_id: int
) -> list[str]:
    """Return the names of the other members that have a running manager."""
    others = sorted(
        (member for member in members if member.raft_id != own_raft_id),
        key=lambda member: member.name,
    )
    # Probe concurrently, because an unreachable address only fails after the timeout.
    results = await asyncio.gather(
        *(asyncio.to_thread(_is_running, member.control_address, cluster_id) for member in others)
    )
    return [member.name for member, is_running in zip(others, results, strict=True) if is_running]


def _is_running(address: str, cluster_id: str) -> bool:
    """Return whether the process listening at `address` is a manager of this cluster."""
    try:
        leaf, *_ = fetch_certificate_chain(*parse_address(address))
        identity = read_caller(ssl.DER_cert_to_PEM_cert(leaf).encode()).identity
    except (OSError, Rejected):
        return False
    return identity.role is Role.MANAGER and identity.cluster_id == cluster_id
