"""`skep backup destination ...`."""

from __future__ import annotations

from skep.cli.cluster import session
from skep.cli.errors import Exit, Failure
from skep.cli.parser.destinations import (
    DestinationListOptions,
    DestinationRemoveOptions,
    DestinationSetOptions,
)
from skep.cli.spec.destinations import read_credentials, read_endpoint, read_endpoint_flags
from skep.cli.terminal import output
from skep.cli.views.table import show
from skep.client import Cluster
from skep.domain.messages.destinations import BackupDestinationView, BackupUsage
from skep.domain.rows.backups import BackupCredentials
from skep.explain.text import data_size
from skep.listing.fields import Field, Fields

_FIELDS: Fields[BackupDestinationView] = (
    Field("name", "NAME", lambda view: view.name),
    Field("url", "URL", lambda view: view.url),
    Field("stacks", "STACKS", lambda view: list(view.stacks or ("*",)), ", ".join),
    Field("limit_bytes", "", lambda view: view.limit_bytes),
    Field("stack_limit_bytes", "", lambda view: view.stack_limit_bytes),
    Field("warnings", "", lambda view: list(view.warnings)),
)
_USAGE_FIELDS: Fields[BackupUsage] = (
    Field("node", "NODE", lambda entry: entry.node),
    Field("stack", "STACK", lambda entry: entry.stack or "(total)"),
    Field(
        "used_bytes", "USED", lambda entry: None if entry.problem else entry.used_bytes, data_size
    ),
    Field("limit_bytes", "LIMIT", lambda entry: entry.limit_bytes or None, data_size),
    Field("problem", "ERROR", lambda entry: entry.problem),
)


@session.on_cluster
async def set_(cluster: Cluster, options: DestinationSetOptions) -> None:
    """Add a destination or, without a URL, change an existing one."""
    if options.shared_credentials is False and options.worker_credentials is None:
        raise Failure("--shared-credentials=false requires --worker-credentials", Exit.USAGE)
    url = options.url
    view = await (_update(cluster, options) if url is None else _add(cluster, url, options))
    print(view.name)
    _warn(view)


async def _add(cluster: Cluster, url: str, options: DestinationSetOptions) -> BackupDestinationView:
    if (options.limit, options.stack_limit) != (None, None):
        raise Failure("--limit and --stack-limit apply only to the destination 'nodes'", Exit.USAGE)
    return await cluster.backup_destinations.add(
        options.name,
        *read_endpoint(url, options),
        _read_worker_credentials(options),
        shared_credentials=bool(options.shared_credentials),
        stacks=options.stack,
    )


async def _update(cluster: Cluster, options: DestinationSetOptions) -> BackupDestinationView:
    has_endpoint = options.region or options.ca_file or options.host_key
    path = options.credentials
    return await cluster.backup_destinations.update(
        options.name,
        endpoint=read_endpoint_flags("", options) if has_endpoint else None,
        manager_credentials=None if path is None else read_credentials(path),
        worker_credentials=_read_worker_credentials(options),
        shared_credentials=bool(options.shared_credentials),
        stacks=options.stack,
        limit_bytes=options.limit,
        stack_limit_bytes=options.stack_limit,
    )


@session.on_cluster
async def ls(cluster: Cluster, options: DestinationListOptions) -> None:
    """List the destinations and what they do not protect against, or the space in use."""
    if options.size:
        show(await cluster.backup_destinations.usage(), _USAGE_FIELDS, options, key="node")
        return
    views = await cluster.backup_destinations.list(allow_stale=options.stale)
    show(views, _FIELDS, options, key="name")
    if options.format == "table" and not options.quiet:
        for view in views:
            _warn(view)


@session.on_cluster
async def rm(cluster: Cluster, options: DestinationRemoveOptions) -> None:
    """Remove an unused destination."""
    print((await cluster.backup_destinations.remove(options.name)).name)


def _read_worker_credentials(options: DestinationSetOptions) -> BackupCredentials | None:
    path = options.worker_credentials
    return None if path is None else read_credentials(path)


def _warn(view: BackupDestinationView) -> None:
    for warning in view.warnings:
        output.note(f"skep: warning: destination {view.name}: {warning}")
