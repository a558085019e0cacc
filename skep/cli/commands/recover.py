"""`skep cluster recover`: continues with one manager after a majority is lost."""

from __future__ import annotations

import asyncio
import ssl
import sys
from collections.abc import Iterable, Sequence
from contextlib import closing
from datetime import datetime
from pathlib import Path

import msgspec

from skep.cli.commands import backup
from skep.cli.errors import Exit, Failure
from skep.cli.parser.cluster import ClusterRecoverOptions
from skep.cli.terminal import output, passphrase
from skep.client.adapters.join import shown_chain
from skep.discovery.local import core, processes
from skep.discovery.local.home import Home
from skep.domain.address import parse_address
from skep.domain.base import SECOND_NS
from skep.domain.identity import Role
from skep.errors import Fatal, Rejected
from skep.identity.certificates import read_caller
from skep.localcluster import cluster as local
from skep.machine.managerdisk import manager_disk
from skep.manager.main import ConfigFile, founding
from skep.manager.raft.core.members import Member
from skep.manager.raft.offline import Survivor
from skep.manager.raft.storage.keystore import KeyStore
from skep.manager.store.core.command import Database
from skep.manager.store.core.snapshot import Loader
from skep.manager.store.store import Store
from skep.rpc.transport import GrpcTransport
from skep.runtime.env import real_env


def recover(options: ClusterRecoverOptions) -> None:
    """Show what a manager has and may lack, ask, and continue with it alone."""
    if options.config is None:
        _here(options, Home(options.cluster))
        return
    if options.manager is not None:
        raise Failure("name a manager of the local cluster, or a --config, not both", Exit.USAGE)
    config = _read(Path(options.config).read_bytes(), options.config)
    others = _go_on_alone(config, options, "")
    print(f"{config.name} goes on alone; next:")
    print("  start it: systemctl start skep-manager")
    print(f"  never start {others} with their old disks again")
    print("  add two new managers: skep join-token manager, or skep node promote")


def _here(options: ClusterRecoverOptions, of: Home) -> None:
    with of.locked():
        plan = of.require()
        survivor = _survivor(of, plan, options.manager)
        (process,) = core.named(plan, (survivor.name,))
        local.stop(
            [s.found for s in processes.states(of, plan) if s.process == process and s.found]
        )
        config = _read(msgspec.json.encode(of.config(plan, process)), survivor.name)
        try:
            _go_on_alone(config, options, "; their data here is removed")
            for node in plan.managers():
                if node != survivor:
                    local.remove_node(of, of.require(), node)
        finally:
            plan = of.require()
            local.start(of, plan, core.named(plan, (survivor.name,)), output.warn)
    print(f"{survivor.name} goes on alone; add others: skep manager add{of.option}")


def _survivor(of: Home, plan: core.LocalCluster, name: str | None) -> core.LocalNode:
    """The manager to continue with. Raises Failure while others run."""
    names = [node.name for node in plan.managers()]
    if name is None or name not in names:
        problem = "say which manager is to go on" if name is None else f"there is no manager {name}"
        raise Failure(f"{problem}: {', '.join(names)}", Exit.USAGE)
    running = [
        state.process.node.name
        for state in processes.states(of, plan)
        if state.found and state.process.kind is core.Kind.MANAGER and state.process.name != name
    ]
    if running:
        raise Failure(_others_run(running, "skep manager rm NAME"), Exit.REFUSED)
    return next(node for node in plan.managers() if node.name == name)


def _others_run(names: Sequence[str], remove: str) -> str:
    """Why a manager can't continue alone while others run, and what to do."""
    return (
        f"{' and '.join(names)} still {'runs' if len(names) == 1 else 'run'}. If the managers that "
        f"are left are a majority, remove the lost ones instead: {remove}. Otherwise stop all of "
        "them, and recover the one whose last entry has the highest term, and of those the highest "
        "number"
    )


def _read(data: bytes, where: str) -> ConfigFile:
    try:
        return msgspec.json.decode(data, type=ConfigFile)
    except msgspec.DecodeError as error:
        raise Failure(f"{where}: {error}", Exit.USAGE) from None


def _go_on_alone(config: ConfigFile, options: ClusterRecoverOptions, also: str) -> str:
    """Continue with one manager; returns the names of the others. Raises Failure."""

    async def go() -> str:
        with manager_disk(Path(config.data_dir)) as disk:
            env = real_env(config.name, GrpcTransport(), disk)
            store = Store(env)
            keys = KeyStore(disk, env.rng)
            if keys.is_locked:
                keys.unlock(passphrase.unlock_key(options.unlock_key_file))
            survivor = Survivor(
                env, config.cluster_id, config.raft_id, founding(config), store, keys
            )
            with closing(survivor):
                await survivor.open()
                members = survivor.members.members
                names = sorted(each.name for each in members if each.raft_id != config.raft_id)
                others = ", ".join(names)
                if not others:
                    raise Rejected(f"{config.name} is alone already; it only has to be started")
                _show(config.name, others, survivor.last_entry, store)
                # With a majority they continue, too: there would be two clusters, and nodes would
                # follow this one, whose term is higher.
                if running := await running_managers(members, config.cluster_id, config.raft_id):
                    raise Rejected(_others_run(running, "skep node demote NAME"))
                _ask(options, f"Have {config.name} go on without {others}{also}?")
                await survivor.go_on_alone()
                return others

    try:
        return asyncio.run(go())
    except (OSError, Fatal, Rejected) as error:
        raise Failure(f"nothing was changed: {error}", Exit.REFUSED) from None


def _show(name: str, others: str, last_entry: tuple[int, int], store: Store) -> None:
    database = _as_written(store)
    last = datetime.fromtimestamp(database.wall_ns / SECOND_NS).astimezone()
    print(f"{name} keeps everything up to version {database.version}:")
    print(f"  last write  {last:%Y-%m-%d %H:%M:%S %z}")
    print("  last entry  term {}, number {}".format(*last_entry))
    print(f"  holds       {backup.content(database)}")
    print(f"It may lack what was written after that, while only {others} took part.")


def _as_written(store: Store) -> Database:
    loader = Loader()
    for piece in store.snapshot():
        loader.add(piece)
    return loader.finish(store.version)


def _ask(options: ClusterRecoverOptions, question: str) -> None:
    if options.yes:
        return
    if not sys.stdin.isatty():
        raise Rejected("no terminal to ask at; give --yes")
    output.note(f"{question} [y/N]")
    if sys.stdin.readline().strip().lower() not in ("y", "yes"):
        raise Rejected("as you wish")


# Other managers' certificates show whether they run, without a certificate of one's own: its key
# may be locked.
async def running_managers(members: Iterable[Member], cluster_id: str, me: int) -> list[str]:
    """The names of the members, without the one with the Raft id `me`, whose manager answers."""
    others = sorted((each for each in members if each.raft_id != me), key=lambda each: each.name)
    # An address without a machine answers only after the deadline, so they are asked together.
    answers = await asyncio.gather(
        *(asyncio.to_thread(_is_running, each.control_address, cluster_id) for each in others)
    )
    return [each.name for each, is_running in zip(others, answers, strict=True) if is_running]


def _is_running(address: str, cluster_id: str) -> bool:
    """Whether a manager of this cluster answers there; another program may have the address now."""
    try:
        own, *_ = shown_chain(*parse_address(address))
        shown = read_caller(ssl.DER_cert_to_PEM_cert(own).encode()).identity
    except (OSError, Rejected):
        return False
    return shown.role is Role.MANAGER and shown.cluster_id == cluster_id
