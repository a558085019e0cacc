"""Contexts: names for clusters, and the rules by which a command selects one.

The file is JSON with a format version, so that an older release refuses a newer file instead of
losing a part of it.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection

import msgspec

from skep.errors import ErrorKind, OperationError

FORMAT = 1
# The name of the local cluster, which needs no context.
LOCAL = "default"

_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")


class Context(msgspec.Struct, frozen=True, kw_only=True):
    """The managers of a cluster as "host:port", and the folder of the identity to use; or the name
    of a local cluster, whose files have both."""

    managers: tuple[str, ...]
    identity: str = ""
    cluster: str = ""


class Config(msgspec.Struct, frozen=True, kw_only=True):
    """The file. `current` is the context in use, None for the local cluster."""

    format: int = FORMAT
    current: str | None = None
    contexts: dict[str, Context] = {}


class Given(msgspec.Struct, frozen=True, kw_only=True):
    """The options and environment variables that name the cluster."""

    managers_address: str | None = None
    context: str | None = None
    cluster: str | None = None
    env_address: str | None = None
    env_context: str | None = None


class Target(msgspec.Struct, frozen=True, kw_only=True):
    """The selected cluster: managers' addresses, or (None) the local cluster `cluster`. `identity`
    is the folder of the identity to use, if known, and `why` says what selected the cluster."""

    managers: tuple[str, ...] | None = None
    identity: str = ""
    cluster: str = LOCAL
    context: str | None = None
    why: str = ""


def choose(given: Given, load: Callable[[], Config]) -> Target:
    """Select a cluster: options take precedence over the environment, and that over the current
    context. The file is loaded only if it is needed. Raises OperationError."""
    if given.context and given.cluster:
        raise OperationError(
            "--context and --cluster name two clusters; use one of them", ErrorKind.INVALID
        )
    if given.managers_address:
        return Target(managers=addresses(given.managers_address), why="--managers-address")
    if given.context:
        return _target(load(), given.context, "--context")
    if given.cluster:
        return Target(cluster=given.cluster, why="--cluster")
    if given.env_address:
        return Target(managers=addresses(given.env_address), why="$SKEP_ADDRESS")
    if given.env_context:
        return _target(load(), given.env_context, "$SKEP_CONTEXT")
    config = load()
    if config.current is None:
        return Target(why="the local cluster, since no context is in use")
    return _target(config, config.current, "the context in use")


def _target(config: Config, name: str, why: str) -> Target:
    if name == LOCAL:
        return Target(why=why)
    found = find(config, name, why)
    if found.cluster:
        return Target(cluster=found.cluster, context=name, why=why)
    return Target(managers=found.managers, identity=found.identity, context=name, why=why)


def find(config: Config, name: str, why: str = "") -> Context:
    """A context. Raises OperationError if there is none of that name."""
    context = config.contexts.get(name)
    if context is None:
        source = f" (from {why})" if why else ""
        known = ", ".join([LOCAL, *sorted(config.contexts)])
        raise OperationError(
            f"there is no context '{name}'{source}; there are {known}; make one with: "
            f"skep context create {name} --managers-address HOST:PORT,...",
            ErrorKind.INVALID,
        )
    return context


def create(config: Config, name: str, managers: tuple[str, ...], identity: str = "") -> Config:
    """Add a context. Raises OperationError."""
    if not _NAME.fullmatch(name):
        raise OperationError(
            f"'{name}' can't be a context's name; use letters, digits, '.', '-' and '_'",
            ErrorKind.INVALID,
        )
    if name == LOCAL:
        raise OperationError(
            f"'{LOCAL}' is the local cluster, which is there without a context; "
            "choose another name",
            ErrorKind.REFUSED,
        )
    if name in config.contexts:
        raise OperationError(
            f"there is a context '{name}' already; remove it first: skep context rm {name}",
            ErrorKind.REFUSED,
        )
    contexts = {**config.contexts, name: Context(managers=managers, identity=identity)}
    return msgspec.structs.replace(config, contexts=contexts)


def imported(
    config: Config, name: str, managers: tuple[str, ...], identity: str, *, is_known: bool
) -> Config:
    """Add a context for a user's identity, or update the managers of one that `is_known`. It
    becomes the current one if there was none. Raises OperationError."""
    if is_known and name in config.contexts:
        renewed = Context(managers=managers, identity=identity)
        config = msgspec.structs.replace(config, contexts={**config.contexts, name: renewed})
    elif name in config.contexts:
        raise OperationError(
            f"there is a context '{name}' already, of another cluster or user; choose another name "
            "for this one: skep context import FILE NAME",
            ErrorKind.REFUSED,
        )
    else:
        config = create(config, name, managers, identity)
    return msgspec.structs.replace(config, current=config.current or name)


def started(config: Config, cluster: str) -> Config:
    """Have commands use the local cluster that was started last. One with a name of its own becomes
    a context, unless that is another cluster's."""
    if cluster == LOCAL:
        return msgspec.structs.replace(config, current=None)
    own = Context(managers=(), cluster=cluster)
    if config.contexts.get(cluster, own) != own:
        return config
    return Config(current=cluster, contexts={**config.contexts, cluster: own})


def ended(config: Config, cluster: str) -> Config:
    """Forget a local cluster that was removed."""
    if config.contexts.get(cluster) != Context(managers=(), cluster=cluster):
        return config
    contexts = {name: of for name, of in config.contexts.items() if name != cluster}
    return Config(current=None if config.current == cluster else config.current, contexts=contexts)


def moved(config: Config, name: str, managers: tuple[str, ...]) -> Config:
    """Update the managers of a context, if it still exists."""
    if name not in config.contexts or not managers:
        return config
    moved = msgspec.structs.replace(config.contexts[name], managers=managers)
    return msgspec.structs.replace(config, contexts={**config.contexts, name: moved})


def use(config: Config, name: str) -> Config:
    """Set the current context. Raises OperationError."""
    if name != LOCAL:
        find(config, name)
    return msgspec.structs.replace(config, current=None if name == LOCAL else name)


def _check_removable(config: Config, name: str) -> None:
    """Raise OperationError for an unknown context, and for the current one: later commands would
    silently use another cluster."""
    if name == LOCAL:
        raise OperationError(
            f"'{LOCAL}' is the local cluster, and is always there", ErrorKind.REFUSED
        )
    find(config, name)
    if config.current == name:
        raise OperationError(
            f"context '{name}' is in use; use another one first: skep context use {LOCAL}",
            ErrorKind.REFUSED,
        )


def remove(config: Config, names: Collection[str]) -> Config:
    """Remove all of these contexts, or none. Raises OperationError."""
    for name in names:
        _check_removable(config, name)
    contexts = {key: value for key, value in config.contexts.items() if key not in names}
    return msgspec.structs.replace(config, contexts=contexts)


def addresses(text: str) -> tuple[str, ...]:
    """The addresses in "HOST:PORT,...". Raises OperationError."""
    found = tuple(part.strip() for part in text.split(",") if part.strip())
    for address in found:
        host, _, port = address.rpartition(":")
        if not host or not (port.isascii() and port.isdigit()):
            raise OperationError(
                f"'{address}' is not an address; write HOST:PORT", ErrorKind.INVALID
            )
    if not found:
        raise OperationError(f"'{text}' holds no address; write HOST:PORT,...", ErrorKind.INVALID)
    return found


def read(data: bytes, path: str) -> Config:
    """A file's content. Raises OperationError that names the file."""
    try:
        version = msgspec.json.decode(data, type=_Versioned).format
        if version > FORMAT:
            raise OperationError(
                f"{path}: written by a newer skep (format {version}, this one knows {FORMAT}); "
                "use that skep, or move the file away"
            )
        config = msgspec.json.decode(data, type=Config)
    except msgspec.DecodeError as error:
        raise OperationError(
            f"{path}: not a file of contexts: {error}; repair it, or move it away and create "
            "them again"
        ) from None
    if config.current is not None and config.current not in config.contexts:
        raise OperationError(
            f"{path}: the context in use, '{config.current}', is not in it; repair it, "
            "or move it away and create them again"
        )
    return config


class _Versioned(msgspec.Struct):
    """The field that every format has."""

    format: int
