"""Contexts (named cluster connections) and the rules for selecting one.

The contexts file is JSON with a format version, so that an older release rejects a newer file
instead of silently dropping part of it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

import msgspec

from skep import ssh
from skep.errors import ErrorKind, OperationError
from skep.patterns import Pattern

FORMAT = 2
# Format 2 adds ssh:// addresses. A file without them stays readable by 0.4.0.
FORMAT_WITHOUT_SSH = 1
# The name of the default local cluster, which needs no context.
LOCAL = "default"

_NAME = Pattern(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")


class Context(msgspec.Struct, frozen=True, kw_only=True):
    """A named connection to a cluster."""

    managers: tuple[str, ...]
    """Manager addresses, as "host:port" or "ssh://...", in the order in which they are tried.

    With SSH, workers are listed too, so that the context follows promotions made by anyone.
    """
    identity: str = ""
    """Directory of the identity to authenticate with."""
    cluster: str = ""
    """Name of a local cluster. If set, the addresses and identity come from its files."""

    @property
    def uses_ssh(self) -> bool:
        """Whether any manager is reached over SSH."""
        return any(map(ssh.is_address, self.managers))


class Config(msgspec.Struct, frozen=True, kw_only=True):
    """The contents of the contexts file."""

    format: int = FORMAT_WITHOUT_SSH
    current: str | None = None
    """Name of the current context, or None for the default local cluster."""
    contexts: dict[str, Context] = {}


class Selectors(msgspec.Struct, frozen=True, kw_only=True):
    """The options and environment variables that select a cluster."""

    managers_address: str | None = None
    context: str | None = None
    cluster: str | None = None
    env_address: str | None = None
    env_context: str | None = None


class Target(msgspec.Struct, frozen=True, kw_only=True):
    """The selected cluster."""

    managers: tuple[str, ...] | None = None
    """Manager addresses, or None for the local cluster named by `cluster`."""
    identity: str = ""
    """Directory of the identity to authenticate with, if known."""
    cluster: str = LOCAL
    context: str | None = None
    source: str = ""
    """The origin of the selection, such as "--context"."""


def choose(selectors: Selectors, load: Callable[[], Config]) -> Target:
    """Select a cluster from the options, then the environment, then the current context.

    The contexts file is loaded only if it is needed.

    Raises:
        OperationError: The options conflict, an address is invalid, or the context does not exist.
    """
    if selectors.context and selectors.cluster:
        raise OperationError("--context and --cluster cannot be used together", ErrorKind.INVALID)
    if selectors.managers_address:
        return Target(
            managers=parse_addresses(selectors.managers_address), source="--managers-address"
        )
    if selectors.context:
        return _target(load(), selectors.context, "--context")
    if selectors.cluster:
        return Target(cluster=selectors.cluster, source="--cluster")
    if selectors.env_address:
        return Target(managers=parse_addresses(selectors.env_address), source="$SKEP_ADDRESS")
    if selectors.env_context:
        return _target(load(), selectors.env_context, "$SKEP_CONTEXT")
    config = load()
    if config.current is None:
        return Target(source="the local cluster, because no context is set")
    return _target(config, config.current, "the current context")


def _target(config: Config, name: str, source: str) -> Target:
    if name == LOCAL:
        return Target(source=source)
    context = find(config, name, source)
    if context.cluster:
        return Target(cluster=context.cluster, context=name, source=source)
    return Target(managers=context.managers, identity=context.identity, context=name, source=source)


def find(config: Config, name: str, origin: str = "") -> Context:
    """Return the named context. Raise OperationError if it does not exist."""
    context = config.contexts.get(name)
    if context is None:
        source = f" (from {origin})" if origin else ""
        available = ", ".join([LOCAL, *sorted(config.contexts)])
        raise OperationError(
            f"context '{name}' not found{source}; available contexts: {available}; to create it, "
            f"run: skep context create {name} --managers-address HOST:PORT,...",
            ErrorKind.INVALID,
        )
    return context


def create(config: Config, name: str, managers: tuple[str, ...], identity: str = "") -> Config:
    """Add a context. Raise OperationError if the name is invalid, reserved or already in use."""
    if not _NAME.fullmatch(name):
        raise OperationError(
            f"invalid context name '{name}': use only letters, digits, '.', '-' and '_'",
            ErrorKind.INVALID,
        )
    if name == LOCAL:
        raise OperationError(
            f"'{LOCAL}' is reserved for the local cluster; choose another name",
            ErrorKind.REFUSED,
        )
    if name in config.contexts:
        raise OperationError(
            f"context '{name}' already exists; remove it first: skep context rm {name}",
            ErrorKind.REFUSED,
        )
    contexts = {**config.contexts, name: Context(managers=managers, identity=identity)}
    return msgspec.structs.replace(config, contexts=contexts)


def import_context(
    config: Config, name: str, managers: tuple[str, ...], identity: str, *, is_known: bool
) -> Config:
    """Add a context for an imported identity, and make it current if none is set.

    If `is_known` is true, the identity was imported before, and its context is updated instead.

    Raises:
        OperationError: The name is invalid, or belongs to another cluster or user.
    """
    if is_known and name in config.contexts:
        renewed = Context(managers=managers, identity=identity)
        config = msgspec.structs.replace(config, contexts={**config.contexts, name: renewed})
    elif name in config.contexts:
        raise OperationError(
            f"context '{name}' already exists for another cluster or user; choose another name: "
            "skep context import FILE NAME",
            ErrorKind.REFUSED,
        )
    else:
        config = create(config, name, managers, identity)
    return msgspec.structs.replace(config, current=config.current or name)


def use_local_cluster(config: Config, cluster: str) -> Config:
    """Make a newly started local cluster the current context.

    A context is created for a named cluster, unless its name is already used for another cluster.
    """
    if cluster == LOCAL:
        return msgspec.structs.replace(config, current=None)
    context = Context(managers=(), cluster=cluster)
    if config.contexts.get(cluster, context) != context:
        return config
    return Config(current=cluster, contexts={**config.contexts, cluster: context})


def remove_local_cluster(config: Config, cluster: str) -> Config:
    """Remove the context of a local cluster that has been deleted."""
    if config.contexts.get(cluster) != Context(managers=(), cluster=cluster):
        return config
    contexts = {name: context for name, context in config.contexts.items() if name != cluster}
    return Config(current=None if config.current == cluster else config.current, contexts=contexts)


def update_managers(config: Config, name: str, managers: tuple[str, ...]) -> Config:
    """Update the managers of a context, if it still exists."""
    if name not in config.contexts or not managers:
        return config
    updated = msgspec.structs.replace(config.contexts[name], managers=managers)
    return msgspec.structs.replace(config, contexts={**config.contexts, name: updated})


def add_server(config: Config, name: str, address: str) -> Config:
    """Add an ssh:// address to a context that uses SSH, replacing any other login to the server."""
    context = config.contexts.get(name)
    if context is None or not context.uses_ssh:
        return config

    def identify(address: str) -> object:
        if not ssh.is_address(address):
            return address
        destination, control_address = ssh.parse_address(address)
        return destination.host, destination.port, control_address

    servers = {identify(server): server for server in (*context.managers, address)}
    return update_managers(config, name, tuple(servers.values()))


def remove_servers(config: Config, name: str, hosts: Collection[str]) -> Config:
    """Remove the ssh:// addresses that lead to `hosts` from a context, unless none would remain."""

    def is_removed(address: str) -> bool:
        destination, control_address = ssh.parse_address(address)
        return destination.host in hosts or control_address.rpartition(":")[0].strip("[]") in hosts

    managers = config.contexts[name].managers if name in config.contexts else ()
    remaining = (at for at in managers if not (ssh.is_address(at) and is_removed(at)))
    return update_managers(config, name, tuple(remaining))


def prefer_manager(config: Config, name: str, address: str) -> Config:
    """Move one of a context's addresses to the front, and those that preceded it to the end."""
    managers = config.contexts[name].managers if name in config.contexts else ()
    index = managers.index(address) if address in managers else 0
    return update_managers(config, name, managers[index:] + managers[:index])


def set_format(config: Config) -> Config:
    """Set the oldest format that can represent the contexts."""
    uses_ssh = any(context.uses_ssh for context in config.contexts.values())
    return msgspec.structs.replace(config, format=FORMAT if uses_ssh else FORMAT_WITHOUT_SSH)


def use(config: Config, name: str) -> Config:
    """Set the current context. Raise OperationError if it does not exist."""
    if name != LOCAL:
        find(config, name)
    return msgspec.structs.replace(config, current=None if name == LOCAL else name)


def _check_removable(config: Config, name: str) -> None:
    """Raise OperationError if the context is unknown, built in, or current.

    Removing the current context would silently point later commands at another cluster.
    """
    if name == LOCAL:
        raise OperationError(
            f"cannot remove '{LOCAL}': it is the built-in context for the local cluster",
            ErrorKind.REFUSED,
        )
    find(config, name)
    if config.current == name:
        raise OperationError(
            f"context '{name}' is in use; switch to another one first: skep context use {LOCAL}",
            ErrorKind.REFUSED,
        )


def remove(config: Config, names: Collection[str]) -> Config:
    """Remove the named contexts atomically. Raise OperationError if any cannot be removed."""
    for name in names:
        _check_removable(config, name)
    contexts = {key: value for key, value in config.contexts.items() if key not in names}
    return msgspec.structs.replace(config, contexts=contexts)


def parse_addresses(text: str) -> tuple[str, ...]:
    """Parse a list of the form "HOST:PORT,...". Raise OperationError if it is invalid or empty."""
    parsed = tuple(part.strip() for part in text.split(",") if part.strip())
    for address in parsed:
        if ssh.is_address(address):
            try:
                ssh.parse_address(address)
            except ValueError as error:
                raise OperationError(str(error), ErrorKind.INVALID) from None
            continue
        host, _, port = address.rpartition(":")
        if not host or not (port.isascii() and port.isdigit()):
            raise OperationError(
                f"invalid address '{address}': must be HOST:PORT", ErrorKind.INVALID
            )
    if not parsed:
        raise OperationError(
            f"invalid address list '{text}': must be HOST:PORT,...", ErrorKind.INVALID
        )
    return parsed


def read(data: bytes, path: str) -> Config:
    """Parse the contexts file. Raise OperationError, mentioning `path`, if it is invalid."""
    try:
        version = msgspec.json.decode(data, type=_Versioned).format
        if version > FORMAT:
            raise OperationError(
                f"{path}: written by a newer version of skep (format {version}; this version "
                f"supports {FORMAT}); upgrade skep, or move the file aside"
            )
        config = msgspec.json.decode(data, type=Config)
    except msgspec.DecodeError as error:
        raise OperationError(
            f"{path}: invalid contexts file: {error}; fix it, or move it aside and recreate the "
            "contexts"
        ) from None
    if config.current is not None and config.current not in config.contexts:
        raise OperationError(
            f"{path}: current context '{config.current}' not found; fix the file, or move it "
            "aside and recreate the contexts"
        )
    return config


class _Versioned(msgspec.Struct):
    """The version field, which is common to all formats."""

    format: int
