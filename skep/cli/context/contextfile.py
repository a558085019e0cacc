"""The file with contexts: `$SKEP_CONFIG`, or ~/.config/skep/config.json."""

from __future__ import annotations

import fcntl
import os
from collections.abc import Callable, Iterable
from pathlib import Path

from skep.cli.options import ClusterOptions
from skep.cli.terminal.output import note
from skep.discovery import contexts
from skep.domain.messages.managers import ManagerView
from skep.errors import ErrorKind, OperationError
from skep.explain.text import json_file
from skep.identity.adapters.credentials import replace_file


def path() -> Path:
    """The path of the file."""
    given = os.environ.get("SKEP_CONFIG")
    return Path(given).absolute() if given else Path.home() / ".config/skep/config.json"


def identity(name: str) -> Path:
    """The folder of the identity that was imported for a context."""
    return path().parent / "identities" / name


def load() -> contexts.Config:
    """The contexts; none without a file. Raises OperationError, OSError."""
    try:
        data = path().read_bytes()
    except (FileNotFoundError, NotADirectoryError):
        return contexts.Config()
    return contexts.read(data, str(path()))


def change(edit: Callable[[contexts.Config], contexts.Config]) -> None:
    """Load, edit and write the file, while no other command does. Raises OperationError,
    OSError."""
    target = path()
    target.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    folder = os.open(target.parent, os.O_RDONLY | os.O_CLOEXEC)
    try:
        fcntl.flock(folder, fcntl.LOCK_EX)
        replace_file(target, json_file(edit(load())))
        os.fsync(folder)
    finally:
        os.close(folder)


def follow(edit: Callable[[contexts.Config], contexts.Config]) -> contexts.Config:
    """Edit the file after a local cluster was started or removed, and return what it was before.
    Neither a damaged file nor one that can't be written is an obstacle."""
    try:
        before = load()
        if edit(before) != before:
            change(edit)
    except (OperationError, OSError) as error:
        note(f"skep: warning: the cluster in use is as before: {error}")
        return contexts.Config()
    return before


def keep_managers(
    target: contexts.Target, before: Iterable[ManagerView], after: Iterable[ManagerView]
) -> None:
    """Update the managers' addresses in the context, unless it has others than the managers report,
    such as those of a tunnel."""
    known = {view.control_address for view in before}
    if target.context is None or target.managers is None or not known.issuperset(target.managers):
        return
    name, managers = target.context, tuple(view.control_address for view in after)
    change(lambda config: contexts.moved(config, name, managers))


def target(options: ClusterOptions) -> contexts.Target:
    """The cluster that options and environment select. Raises OperationError."""
    given = contexts.Given(
        managers_address=options.managers_address,
        context=options.context,
        cluster=options.cluster,
        env_address=os.environ.get("SKEP_ADDRESS"),
        env_context=os.environ.get("SKEP_CONTEXT"),
    )
    chosen = contexts.choose(given, load)
    if chosen.managers is not None or chosen.context or given.cluster:
        return chosen
    return _of_this_machine() or chosen


def _of_this_machine() -> contexts.Target | None:
    """The cluster that this machine is a node of, where there is no local one. Raises
    OperationError where this user, or this node, isn't allowed to call it."""
    from skep.discovery.local.home import Home

    if (Home(contexts.LOCAL).folder / "cluster.json").exists():
        return None
    from skep.discovery.layout import AGENT, MANAGER, this_machine

    of = this_machine()
    is_manager, is_worker = of.file(MANAGER).exists(), of.file(AGENT).exists()
    if not (is_manager or is_worker):
        return None
    from skep.machine import host

    if of.is_real and os.geteuid() != 0:
        raise OperationError(
            "only root can use this machine's identity: use sudo, or name a cluster by --context",
            ErrorKind.INVALID,
        )
    managers = host.managers(of)
    if not is_manager:
        at = " or ".join(address.rpartition(":")[0] for address in managers)
        raise OperationError(
            f"this machine is a worker, which can't do that; run the command on a manager ({at}), "
            "or name a cluster by --context",
            ErrorKind.REFUSED,
        )
    manager = host.read(of.file(MANAGER)) or {}
    managers = tuple(dict.fromkeys((manager["control"], *managers)))
    why = "this machine is a manager"
    return contexts.Target(managers=managers, identity=str(of.manager_identity), why=why)


def suffix(options: ClusterOptions) -> str:
    """The options with which a suggested command acts on the same cluster as this one."""
    if options.managers_address:
        return f" --managers-address {options.managers_address}"
    if options.context:
        return f" --context {options.context}"
    return f" --cluster {options.cluster}" if options.cluster else ""
