"""`skep config ...` and `skep secret ...`."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Sequence

from skep.cli.cluster import session
from skep.cli.commands.inspection import inspect
from skep.cli.errors import Exit, Failure
from skep.cli.parser.storage import (
    FileCreateOptions,
    FileInspectOptions,
    FileListOptions,
    FileRemoveOptions,
)
from skep.cli.terminal import output
from skep.cli.views import shown
from skep.client import Cluster
from skep.domain.base import Pairs
from skep.domain.ciphertext import find_encrypted_text
from skep.domain.messages.files import ConfigView, SecretView
from skep.domain.spec.stacklabel import labeled_stack
from skep.domain.spec.storage import CONFIG_LIMIT_BYTES, SECRET_LIMIT_BYTES, ConfigSpec, SecretSpec
from skep.explain.text import printable
from skep.listing.docker import inspect_config, inspect_secret, timestamp
from skep.listing.files import without_data

STDIN = "-"


def create_config(options: FileCreateOptions) -> None:
    """Create a config and print its ID."""
    data, labels = _read_data(options.file, CONFIG_LIMIT_BYTES), _labels(options)
    is_template = options.template_driver is not None
    spec = ConfigSpec(name=options.name, data=data, labels=labels, is_template=is_template)

    async def script(cluster: Cluster) -> None:
        print((await cluster.configs.create(spec, stack=labeled_stack(labels))).config.id)

    session.run(options, script)


def create_secret(options: FileCreateOptions) -> None:
    """Create a secret and print its ID."""
    data, labels = _read_secret(options.file), _labels(options)
    is_template = options.template_driver is not None
    spec = SecretSpec(name=options.name, data=data, labels=labels, is_template=is_template)

    async def script(cluster: Cluster) -> None:
        print((await cluster.secrets.create(spec, stack=labeled_stack(labels))).id)

    session.run(options, script)


def _read_secret(path: str) -> bytes:
    """Read a secret's file or stdin, and decrypt it if sops has encrypted it."""
    data = _read_data(path, SECRET_LIMIT_BYTES)
    if find_encrypted_text(data) is None:
        return data
    from skep.client.adapters.sops import user_decryptor
    from skep.stackfile.sops_format import SopsError

    try:
        return user_decryptor({}).read_secret(data, path) or b""
    except SopsError as error:
        raise Failure(f"{'stdin' if path == STDIN else path}: {error}", Exit.USAGE) from None


def _read_data(path: str, limit: int) -> bytes:
    """Read a file or stdin.

    The manager rejects oversized data from stdin, and from a file that is larger only because it is
    encrypted.
    """
    if path == STDIN:
        if sys.stdin.isatty():
            output.note("reading from the terminal; press Ctrl-D to finish")
        return sys.stdin.buffer.read(CONFIG_LIMIT_BYTES + 1)
    try:
        with open(path, "rb") as file:
            data = file.read(CONFIG_LIMIT_BYTES + 1)
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", None) or error
        raise Failure(f"{path}: {reason}", Exit.USAGE) from None
    if len(data) > (limit if find_encrypted_text(data) is None else CONFIG_LIMIT_BYTES):
        raise Failure(
            f"{path}: file exceeds the limit of {limit} bytes ({limit // 1024} KiB)", Exit.USAGE
        )
    return data


def _labels(options: FileCreateOptions) -> Pairs:
    from skep.cli.spec.lists import named_values

    return named_values("--label", options.label, expected="KEY=VALUE")


# ------------------------------------------------------------------------------------- lists


@session.on_cluster
async def ls_configs(cluster: Cluster, options: FileListOptions) -> None:
    """List configs."""
    await shown.show(cluster, "files.ls_configs", options)


@session.on_cluster
async def ls_secrets(cluster: Cluster, options: FileListOptions) -> None:
    """List secrets."""
    await shown.show(cluster, "files.ls_secrets", options)


# --------------------------------------------------------------------------------- inspection


def inspect_configs(options: FileInspectOptions) -> None:
    """Display configs with their data, or selected fields."""

    async def pretty(_: Cluster, views: Sequence[ConfigView]) -> Iterable[str]:
        return [
            f"{_text(without_data(view))}\nData:\n{_content(view.config.spec.data)}"
            for view in views
        ]

    inspect(options, lambda cluster, ref: cluster.configs.get(ref), pretty, inspect_config)


def inspect_secrets(options: FileInspectOptions) -> None:
    """Display secrets without their data, or selected fields."""

    async def pretty(_: Cluster, views: Sequence[SecretView]) -> Iterable[str]:
        return map(_text, views)

    inspect(options, lambda cluster, ref: cluster.secrets.get(ref), pretty, inspect_secret)


def _text(view: SecretView) -> str:
    from skep.cli.views.network_text import Line, label_lines
    from skep.cli.views.pretty import text_of

    lines: list[Line] = [(0, "ID", view.id), (0, "Name", view.name)]
    lines.append((0, "Stack", view.stack or None))
    lines += label_lines("Labels", view.labels)
    lines.append((0, "Created at", timestamp(view.created_at_ns)))
    lines.append((0, "Updated at", timestamp(view.updated_at_ns)))
    lines.append((0, "Services", ", ".join(view.services) or None))
    return text_of(lines)


def _content(data: bytes) -> str:
    """Decode data as text, escaping control characters."""
    try:
        text = data.decode()
    except UnicodeDecodeError:
        return f"({len(data)} bytes of binary data; use --format json to get them as base64)"
    lines = text.removesuffix("\n").split("\n")
    return "\n".join("\t".join(map(printable, line.split("\t"))) for line in lines)


@session.on_cluster
async def rm_configs(cluster: Cluster, options: FileRemoveOptions) -> None:
    """Remove configs."""
    for ref in options.refs:
        print((await cluster.configs.remove(ref)).name, flush=True)


@session.on_cluster
async def rm_secrets(cluster: Cluster, options: FileRemoveOptions) -> None:
    """Remove secrets."""
    for ref in options.refs:
        print((await cluster.secrets.remove(ref)).name, flush=True)
