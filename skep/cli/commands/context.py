"""`skep context ...`."""

from __future__ import annotations

import os
import shlex
import shutil
import socket
from pathlib import Path

import msgspec

from skep import ssh
from skep.cli.cluster import session
from skep.cli.context import contextfile, expiry, userfile
from skep.cli.errors import Exit, Failure
from skep.cli.parser.user import (
    ContextCreateOptions,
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
    PUBLIC_LISTENERS_HINT,
    Address,
    format_address,
    is_public,
    parse_address,
)
from skep.domain.identity import Identity
from skep.errors import Rejected
from skep.identity import credentials_file
from skep.identity.adapters.credentials import read_identity_metadata
from skep.listing.fields import Field, Fields
from skep.runtime.unixsocket import short_path

CONNECT_S = 2.0

# A context's name and manager addresses. The local context has no addresses.
_Named = tuple[str, tuple[str, ...]]


def ls(options: ContextListOptions) -> None:
    """List contexts, starting with the local one."""
    config = context_store.load()
    current = config.current or contexts.LOCAL
    fields: Fields[_Named] = (
        Field(
            "", "NAME", lambda context: f"{context[0]} *" if context[0] == current else context[0]
        ),
        Field("name", "", lambda context: context[0]),
        Field("current", "", lambda context: context[0] == current),
        Field("managers", "MANAGERS", lambda context: list(context[1]), _managers_text),
    )
    named = [(name, context.managers) for name, context in sorted(config.contexts.items())]
    show_list([(contexts.LOCAL, ()), *named], fields, options, key="name")


def _managers_text(managers: list[str]) -> str:
    return ", ".join(managers) or "(the local cluster)"


def create(options: ContextCreateOptions) -> None:
    """Add a context."""
    managers = contexts.parse_addresses(options.managers_address)
    context_store.update(lambda config: contexts.create(config, options.name, managers))
    print(options.name)


def import_context(options: ContextImportOptions) -> None:
    """Create a context from a user file."""
    source = Path(options.file)
    user = userfile.read(source)
    expiry.check(user)
    name = options.name or source.name.removesuffix(credentials_file.SUFFIX)
    directory = context_store.identity_dir(name)
    is_known = _identity_in(directory) == user.identity
    addresses = contexts.parse_addresses(options.managers_address or ",".join(user.managers))
    if not options.managers_address:
        # The file's author must not choose which account and key this machine uses.
        addresses = tuple(map(_remove_login, addresses))

    def edit(config: contexts.Config) -> contexts.Config:
        previous, managers = config.contexts.get(name), addresses
        if previous is not None and previous.uses_ssh and not options.managers_address:
            # New credentials do not change how this machine reaches the servers.
            managers = previous.managers
        changed = contexts.import_context(config, name, managers, str(directory), is_known=is_known)
        # The identity must exist before the context that refers to it.
        userfile.install_identity(directory, user)
        return changed

    context_store.update(edit)
    print(name)
    if context_store.load().current == name:
        output.note(f"skep: note: this is now the current context, authenticated as {user.who}")
    else:
        output.note(
            f"skep: note: imported credentials of {user.who}; to switch to them, run: skep "
            f"context use {name}"
        )


def export_context(options: ContextExportOptions) -> None:
    """Export a context to a file that can be imported on another machine."""
    config = context_store.load()
    context = contexts.find(config, options.name)
    if not context.identity:
        raise Failure(
            f"context '{options.name}' has no credentials to export; create a user for the other "
            "machine with 'skep user create'",
            Exit.REFUSED,
        )
    path = Path(options.file or f"{options.name}{credentials_file.SUFFIX}")
    userfile.check_can_create(path)
    managers = tuple(map(_remove_login, context.managers))
    userfile.write(path, userfile.from_directory(managers, Path(context.identity)))
    print(path)
    if context.uses_ssh:
        output.note(
            "skep: note: the file names no SSH user or key; on the other machine, set them in "
            "~/.ssh/config, or import the file with --managers-address ssh://USER@HOST"
        )


def _remove_login(address: str) -> str:
    """Return an address without the SSH user and key, which are specific to this machine."""
    if not ssh.is_address(address):
        return address
    destination, control_address = ssh.parse_address(address)
    return ssh.format_address(destination._replace(user=None, key=None), control_address)


def _identity_in(directory: Path) -> Identity | None:
    try:
        return read_identity_metadata(directory).identity
    except Rejected:
        return None


def use(options: ContextUseOptions) -> None:
    """Set the current context."""
    context_store.update(lambda config: contexts.use(config, options.name))
    print(options.name)
    note_overrides()


def note_overrides() -> None:
    """Point out the environment variables that take precedence over the current context."""
    for name in ("SKEP_ADDRESS", "SKEP_CONTEXT"):
        if os.environ.get(name):
            output.note(f"skep: note: ${name} is set and overrides the current context")


def show(options: ContextShowOptions) -> None:
    """Show the currently selected cluster."""
    if options.format == "docker-host":
        _print_docker_host(options)
        return
    target = contextfile.target(options)
    if options.format != "table":
        output.write(msgspec.to_builtins(target), shape=options.format)
        return
    description = (
        f"context {target.context}" if target.context else f"local cluster {target.cluster}"
    )
    if target.managers is not None and not target.context:
        description = "no context"
    print(f"{description} (from {target.source})")
    if target.managers is not None:
        print("\n".join(f"  {address}" for address in target.managers))


def _print_docker_host(options: ContextShowOptions) -> None:
    """Print the address of a manager's Docker Engine API."""
    target = contextfile.target(options)
    if sockets := _docker_sockets(target):
        path = next(filter(_is_listening, sockets), None)
        if path is None:
            raise Failure(f"cannot connect to a manager at {sockets[0]}", Exit.UNREACHABLE)
        print(f"unix://{path}")
        return
    if any(map(ssh.is_address, target.managers or ())):
        raise Failure(
            f"Docker clients cannot use an ssh:// address; open TCP port {DOCKER_PORT} on a "
            "manager to this machine, and use a context with direct addresses",
            Exit.REFUSED,
        )
    hosts = [(parse_address(address)[0], DOCKER_PORT) for address in target.managers or ()]
    host = next(filter(_is_listening, hosts), None)
    if host is None:
        tried = ", ".join(map(format_address, hosts))
        hint = f"; {PUBLIC_LISTENERS_HINT}" if any(is_public(ip) for ip, _ in hosts) else ""
        raise Failure(
            f"cannot connect to a manager's Docker API at {tried}{hint}", Exit.UNREACHABLE
        )
    identity = session.access(options).identity
    if (user := expiry.read(identity)) is not None:
        expiry.check(user, identity)
    print(f"tcp://{format_address(host)}")
    output.note(
        "skep: note: Docker clients also need TLS credentials: export DOCKER_TLS_VERIFY=1 "
        f"DOCKER_CERT_PATH={shlex.quote(identity or 'DIR')}"
    )


def _docker_sockets(target: contexts.Target) -> list[Path]:
    """Return the Docker API sockets of the cluster's managers on this machine, if any."""
    if target.managers is None:
        home = Home(target.cluster)
        cluster = home.require()
        managers = [
            process for process in core.processes(cluster) if process.kind is core.Kind.MANAGER
        ]
        data_dirs = [home.config(cluster, process)["data_dir"] for process in managers]
        return [Path(data_dir) / DOCKER_SOCKET for data_dir in data_dirs]
    machine = this_machine()
    is_local = target.identity == str(machine.manager_identity)
    return [machine.manager_state / DOCKER_SOCKET] if is_local else []


def _is_listening(address: Path | Address) -> bool:
    """Return whether the address accepts connections."""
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
    """Remove contexts atomically."""

    context_store.update(lambda config: contexts.remove(config, options.names))
    for name in options.names:
        shutil.rmtree(context_store.identity_dir(name), ignore_errors=True)
    print("\n".join(options.names))
