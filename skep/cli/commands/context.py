"""`skep context ...`."""

from __future__ import annotations

import os
import shlex
import shutil
import socket
from pathlib import Path

import msgspec

from skep.cli.cluster import session
from skep.cli.context import contextfile, expiry, userfile
from skep.cli.errors import Exit, Failure
from skep.cli.parser.people import (
    ContextCreateOptions,
    ContextDockerHostOptions,
    ContextExportOptions,
    ContextImportOptions,
    ContextListOptions,
    ContextRemoveOptions,
    ContextShowOptions,
    ContextUseOptions,
)
from skep.cli.terminal import output
from skep.cli.views.table import show as show_list
from skep.discovery import context_store, contexts
from skep.discovery.layout import this_machine
from skep.discovery.local import core
from skep.discovery.local.home import Home
from skep.domain.address import (
    DOCKER_PORT,
    DOCKER_SOCKET,
    Address,
    parse_address,
    show_address,
)
from skep.domain.identity import Identity
from skep.errors import Rejected
from skep.identity.adapters.credentials import read_note
from skep.listing.fields import Field, Fields
from skep.runtime.unixsocket import short_path

CONNECT_S = 2.0

# A context with its name and its managers, which a local cluster's doesn't need.
_Named = tuple[str, tuple[str, ...]]


def ls(options: ContextListOptions) -> None:
    """List contexts, the local cluster's first."""
    config = context_store.load()
    current = config.current or contexts.LOCAL
    fields: Fields[_Named] = (
        Field("", "NAME", lambda of: f"{of[0]} *" if of[0] == current else of[0]),
        Field("name", "", lambda of: of[0]),
        Field("current", "", lambda of: of[0] == current),
        Field("managers", "MANAGERS", lambda of: list(of[1]), _managers_text),
    )
    named = [(name, of.managers) for name, of in sorted(config.contexts.items())]
    show_list([(contexts.LOCAL, ()), *named], fields, options, key="name")


def _managers_text(managers: list[str]) -> str:
    return ", ".join(managers) or "(the local cluster)"


def create(options: ContextCreateOptions) -> None:
    """Add a context."""
    managers = contexts.addresses(options.managers_address)
    context_store.change(lambda config: contexts.create(config, options.name, managers))
    print(options.name)


def bring(options: ContextImportOptions) -> None:
    """Create a context from a user's file."""
    source = Path(options.file)
    of = userfile.read(source)
    expiry.check(of)
    name = options.name or source.name.removesuffix(userfile.SUFFIX)
    folder = context_store.identity(name)
    is_known = _identity_in(folder) == of.identity

    def edit(config: contexts.Config) -> contexts.Config:
        changed = contexts.imported(config, name, of.managers, str(folder), is_known=is_known)
        # The identity must exist before the context that refers to it.
        userfile.put(folder, of)
        return changed

    context_store.change(edit)
    print(name)
    if context_store.load().current == name:
        output.note(f"skep: note: commands mean this cluster now, as {of.who}")
    else:
        output.note(f"skep: note: as {of.who}; to use it: skep context use {name}")


def give(options: ContextExportOptions) -> None:
    """Write a file with which another machine gets the same context."""
    config = context_store.load()
    of = contexts.find(config, options.name)
    if not of.identity:
        raise Failure(
            f"context '{options.name}' has no identity of its own; make a user for the other "
            "machine: skep user create",
            Exit.REFUSED,
        )
    path = Path(options.file or f"{options.name}{userfile.SUFFIX}")
    userfile.check_free(path)
    userfile.write(path, userfile.of_folder(of.managers, Path(of.identity)))
    print(path)


def _identity_in(folder: Path) -> Identity | None:
    try:
        return read_note(folder).identity
    except Rejected:
        return None


def use(options: ContextUseOptions) -> None:
    """Set the current context."""
    context_store.change(lambda config: contexts.use(config, options.name))
    print(options.name)
    for name in ("SKEP_ADDRESS", "SKEP_CONTEXT"):
        if os.environ.get(name):
            output.note(f"skep: note: ${name} is set, and takes precedence")


def show(options: ContextShowOptions) -> None:
    """Show which cluster commands use."""
    target = contextfile.target(options)
    if options.format != "table":
        output.write(msgspec.to_builtins(target), shape=options.format)
        return
    named = f"context {target.context}" if target.context else f"local cluster {target.cluster}"
    if target.managers is not None and not target.context:
        named = "no context"
    print(f"{named} (from {target.why})")
    if target.managers is not None:
        print("\n".join(f"  {address}" for address in target.managers))


def docker_host(options: ContextDockerHostOptions) -> None:
    """Print the address at which a manager answers Docker's clients."""
    target = contextfile.target(options)
    if sockets := _docker_sockets(target):
        path = next(filter(_answers, sockets), None)
        if path is None:
            raise Failure(f"no manager of the cluster answers at {sockets[0]}", Exit.UNREACHABLE)
        print(f"unix://{path}")
        return
    hosts = [(parse_address(each)[0], DOCKER_PORT) for each in target.managers or ()]
    host = next(filter(_answers, hosts), None)
    if host is None:
        asked = ", ".join(map(show_address, hosts))
        raise Failure(f"no manager answers Docker's clients at {asked}", Exit.UNREACHABLE)
    identity = session.access(options).identity
    if (user := expiry.read(identity)) is not None:
        expiry.check(user, identity)
    print(f"tcp://{show_address(host)}")
    output.note(
        "skep: note: Docker's tools need the identity, too: export DOCKER_TLS_VERIFY=1 "
        f"DOCKER_CERT_PATH={shlex.quote(identity or 'FOLDER')}"
    )


def _docker_sockets(target: contexts.Target) -> list[Path]:
    """The sockets of the managers on this machine, if the cluster has some here."""
    if target.managers is None:
        home = Home(target.cluster)
        cluster = home.require()
        managers = [each for each in core.processes(cluster) if each.kind is core.Kind.MANAGER]
        folders = [home.config(cluster, each)["data_dir"] for each in managers]
        return [Path(folder) / DOCKER_SOCKET for folder in folders]
    of = this_machine()
    is_here = target.identity == str(of.manager_identity)
    return [of.manager_state / DOCKER_SOCKET] if is_here else []


def _answers(address: Path | Address) -> bool:
    """Whether something listens there."""
    try:
        if not isinstance(address, Path):
            socket.create_connection(address, CONNECT_S).close()
            return True
        with short_path(address) as path, socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(CONNECT_S)
            connection.connect(path)
    except OSError:
        return False
    return True


def rm(options: ContextRemoveOptions) -> None:
    """Remove contexts, all or none."""

    context_store.change(lambda config: contexts.remove(config, options.names))
    for name in options.names:
        shutil.rmtree(context_store.identity(name), ignore_errors=True)
    print("\n".join(options.names))
