"""Flags of `skep backup destination`."""

from __future__ import annotations

from skep.cli.options import ClusterOptions, ListOptions, Options, StaleOptions
from skep.cli.parser.options import (
    Parser,
    Subparsers,
    add_parser,
    command,
    listing,
    size,
    stale,
    target,
)


class EndpointOptions(Options):
    """Options for connecting to an S3 or SFTP server."""

    credentials: str | None
    region: str
    ca_file: str | None
    host_key: str


class DestinationSetOptions(ClusterOptions, EndpointOptions):
    """Options for `skep backup destination set`."""

    name: str
    url: str | None
    worker_credentials: str | None
    shared_credentials: bool | None
    stack: list[str]
    limit: int | None
    stack_limit: int | None


class DestinationListOptions(ClusterOptions, ListOptions, StaleOptions):
    """Options for `skep backup destination ls`."""

    size: bool


class DestinationRemoveOptions(ClusterOptions):
    """Options for `skep backup destination rm`."""

    name: str


def endpoint_flags(parser: Parser) -> None:
    """Add the flags of `EndpointOptions`."""
    text = (
        "credentials with full access: an SSH private key, or a file that sets AWS_ACCESS_KEY_ID "
        "and AWS_SECRET_ACCESS_KEY (default with an S3 URL: these environment variables)"
    )
    parser.value("--credentials", "FILE", text)
    parser.value("--region", "REGION", "region of the S3 bucket", default="")
    parser.value("--ca-file", "FILE", "CA certificate of the S3 server, in PEM format")
    text = "public key of the SFTP server, or a file that contains it"
    parser.value("--host-key", "KEY", text, default="")


def _destination_flags(parser: Parser) -> None:
    parser.argument("name", "NAME", "name of the destination")
    endpoint_flags(parser)
    text = "credentials for workers, which should not allow deletion; same format as --credentials"
    parser.value("--worker-credentials", "FILE", text)
    text = "give workers the credentials with full access, which lets them delete backups"
    parser.add_argument("--shared-credentials", action="store_true", default=None, help=text)
    text = "allow only matching stacks, such as 'shop-*'; '*' allows all (repeatable)"
    parser.values("--stack", "PATTERN", text)


def destination(backup: Subparsers) -> None:
    """Add `skep backup destination` and its commands."""
    group = add_parser(backup, "destination", "manage backup destinations").add_commands()
    flags = _destination_flags, target
    text = "add an S3 or SFTP server, or change a destination's settings, and test it"
    update = command(group, "set", "destinations.set_", DestinationSetOptions, text, *flags)
    text = "for a new destination, s3:https://HOST/BUCKET[/PREFIX] or sftp://USER@HOST[:PORT]//PATH"
    update.argument("url", "URL", text, nargs="?")
    text = "for 'nodes', space for backups on each node; 0 for a quarter of its disk"
    update.value("--limit", "SIZE", text, type=size)
    text = "for 'nodes', space for one stack's backups on each node; 0 for half of --limit"
    update.value("--stack-limit", "SIZE", text, type=size)
    text = "list destinations"
    ls = command(
        group, "ls", "destinations.ls", DestinationListOptions, text, listing, target, stale
    )
    ls.switch("-s --size", "list the space that 'nodes' uses on each node, by stack")
    text = "remove an unused destination and its credentials"
    remove = command(group, "rm", "destinations.rm", DestinationRemoveOptions, text, target)
    remove.argument("name", "NAME", "name of the destination")
