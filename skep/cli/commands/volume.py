"""`skep volume ...`."""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping
from typing import Any, BinaryIO

from skep import client, portability
from skep.cli.cluster import deletion, operation_wait, session
from skep.cli.errors import Exit, Failure
from skep.cli.parser.storage import (
    VolumeCreateOptions,
    VolumeExportOptions,
    VolumeImportOptions,
    VolumeInspectOptions,
    VolumeListOptions,
    VolumeRemoveOptions,
)
from skep.cli.terminal import output
from skep.cli.terminal.streams import STDIO, open_atomic
from skep.cli.views.table import show
from skep.client import Cluster
from skep.client.volumes import measure_copies
from skep.domain.messages.files import VolumeView
from skep.domain.rows.ledger import CopyCondition
from skep.domain.rows.objects import Volume
from skep.domain.rows.operations import Operation
from skep.domain.spec.storage import LOCAL, SHARED
from skep.explain import volume_recovery
from skep.explain.copies import describe_copy, describe_state, list_retained, name_copy
from skep.explain.operations import describe_progress, display_id
from skep.explain.text import megabytes, printable, to_seconds
from skep.listing import filters
from skep.listing.fields import Field, Fields
from skep.listing.objects import labels_text, to_json_value

SHARED_TRUST = (
    "note: root on any node can read, modify and delete all shared volumes, and can take over "
    "nodes that run an unconfined GlusterFS; see docs/guides/volumes.md"
)

READ_BYTES = 256 * 1024


def create(options: VolumeCreateOptions) -> None:
    """Create a volume and print its name."""
    from skep.cli.spec.lists import named_values

    driver_options = dict(named_values("--opt", options.opt, expected="KEY=VALUE"))
    labels = dict(named_values("--label", options.label, expected="KEY=VALUE"))

    async def script(cluster: Cluster) -> None:
        view = await cluster.volumes.create(
            options.name, driver=options.driver, options=driver_options, labels=labels
        )
        for note in view.notes:
            output.note(f"skep: {note}")
        print(view.volume.name)

    session.run(options, script)


@session.on_cluster
async def ls(cluster: Cluster, options: VolumeListOptions) -> None:
    """List volumes and the nodes that store them."""
    await show_volumes(cluster, options, lambda _: True)


async def show_volumes(
    cluster: Cluster, options: VolumeListOptions, is_selected: Callable[[VolumeView], bool]
) -> None:
    """Print the selected volumes that match the options."""
    nodes = await cluster.nodes.list(allow_stale=options.stale)
    names = {str(node.id): node.name for node in nodes}
    views = await cluster.volumes.list(allow_stale=options.stale, bind_mounts=options.all)
    services = [view.service for view in await cluster.services.list(allow_stale=options.stale)]
    existing = {service.name for service in services}
    on_each_node = {service.name for service in services if not service.spec.mode.is_counted}
    matching = filters.volumes(filter(is_selected, views), options.filter, names)

    def places(view: VolumeView) -> list[dict[str, Any]]:
        """Return the nodes that store the volume, each with its slot, such as "db.1" or
        "agent.w1".
        """
        entries = []
        for location in view.volume.ledger.usable:
            node, service = names.get(location.node_id, location.node_id), location.service_name
            name = service and f"{service}.{node if service in on_each_node else location.slot}"
            entries.append({"node": node, "service": service, "slot": location.slot, "name": name})
        for lost in view.volume.ledger.losses:
            for at in lost.bindings or (lost.owner,):
                service, name = at.service_name, f"{at.service_name}.{at.slot}"
                entry = {"node": lost.node_name, "service": service, "slot": at.slot, "name": name}
                entries.append({**entry, "is_lost": True, "cause": lost.condition.value})
        # The old name of a renamed service keeps its entry for rollbacks, but the new name owns the
        # data.
        active_nodes = {location["node"] for location in entries if location["service"] in existing}
        return [
            location
            for location in entries
            if location["service"] in existing or location["node"] not in active_nodes
        ]

    def scope(view: VolumeView) -> str:
        return "global" if view.volume.driver == SHARED else "local"

    def state(view: VolumeView) -> str:
        return describe_state(view.volume, names)

    def retained(view: VolumeView) -> list[dict[str, Any]]:
        return _list_retained(view.volume, names)

    fields: Fields[VolumeView] = (
        Field("name", "", lambda view: view.volume.name),
        Field("", "NAME", lambda view: view.volume.display_name),
        Field("driver", "DRIVER", lambda view: view.volume.driver or LOCAL),
        Field("locations", "NODES", places, _text),
        Field("services", "SERVICES", lambda view: len(view.services)),
        Field("state", "STATE", state, is_hidden=not any(map(state, matching))),
        Field(
            "retained",
            "RETAINED",
            retained,
            _join_descriptions,
            is_hidden=not any(map(retained, matching)),
        ),
        Field("", "SCOPE", scope, is_hidden=True),
        Field("", "LABELS", lambda view: labels_text(view.volume.labels), is_hidden=True),
        Field("id", "", lambda view: view.volume.id),
    )
    if options.size:
        sizes = {view.volume.id: await _size(cluster, view) for view in matching}
        size: Field[VolumeView] = Field(
            "size", "SIZE", lambda view: sizes[view.volume.id], lambda n: megabytes(n) if n else ""
        )
        fields = (*fields[:-1], size, fields[-1])
    show(matching, fields, options, key="name", services=("NODES",))
    if not (options.quiet or options.stale or options.format != "table"):
        await _note_choices(cluster, matching)


async def _note_choices(cluster: Cluster, views: Iterable[VolumeView]) -> None:
    """Print the choices for the copies of these volumes that need a decision."""
    if volumes := [view.volume for view in views if volume_recovery.list_cases(view.volume, {})]:
        names = {node.id: node.name for node in await cluster.nodes.list()}
        operations = await cluster.operations.list()
        for volume in volumes:
            for text in volume_recovery.explain_volume(volume, names, operations):
                output.note(f"warning: {text}")


def _describe_node(location: dict[str, Any]) -> str:
    cause, node = location.get("cause"), str(location["node"])
    if cause == CopyCondition.NODE_GONE.value:
        return f"lost with {node}"
    return f"{cause} on {node}" if cause else node


def _list_retained(volume: Volume, names: Mapping[str, str]) -> list[dict[str, Any]]:
    return [
        {
            "id": name_copy(copy, node := names.get(copy.node_id, copy.node_id)),
            "node": node,
            "size": copy.size_bytes,
            "expires": to_seconds(copy.expires_at_ns),
            "description": describe_copy(copy, node),
        }
        for copy in list_retained(volume)
    ]


def _join_descriptions(copies: list[dict[str, Any]]) -> str:
    return ", ".join(copy["description"] for copy in copies)


def _text(locations: list[dict[str, Any]]) -> str:
    return ", ".join(
        f"{_describe_node(location)} ({location['name']})"
        if location["service"]
        else _describe_node(location)
        if location["node"]
        else "waiting for restore"
        for location in locations
    )


async def _size(cluster: Cluster, view: VolumeView) -> int | None:
    """Return a volume's total size across nodes, or None if it cannot be measured now."""
    if view.volume.is_bind:
        return None
    try:
        return await measure_copies(cluster.volumes, view.volume)
    except (client.FailedPrecondition, client.NotFound) as error:
        output.note(f"skep: note: cannot measure {view.volume.display_name}: {error}")
        return None


@session.on_cluster
async def inspect(cluster: Cluster, options: VolumeInspectOptions) -> None:
    """Display volumes in full."""
    views = [await cluster.volumes.get(ref) for ref in options.refs]
    output.write([to_json_value(view) for view in views], shape=options.format)


@session.on_cluster
async def rm(cluster: Cluster, options: VolumeRemoveOptions) -> None:
    """Remove volumes and their data."""
    for ref in options.refs:
        view = await cluster.volumes.get(ref)
        timeout_s = None if options.detach else options.timeout
        if options.retained is not None:
            if not options.force:
                await deletion.ask(
                    cluster, f"Delete the retained copy {options.retained} of {ref}?"
                )
            await deletion.remove_retained(cluster, view.volume, options.retained, timeout_s)
            continue
        # Managers refuse to remove a named volume that a service uses, even if the service is
        # scaled to zero.
        if not options.force and (not view.services or view.volume.anonymous is not None):
            # Managers of 0.4.0 send no ledger, so a local volume without copies may have data.
            is_local = view.volume.is_per_node and not view.volume.is_bind
            data = await deletion.describe_volume_data(cluster, [view.volume], is_complete=is_local)
            for description in data:
                await deletion.ask(cluster, f"Delete all data in volume {description}?")
        await deletion.remove_volume(cluster, view.volume, timeout_s)


class _Reporter:
    """Displays the progress of an operation while data flows through this command."""

    def __init__(self) -> None:
        self.operation: Operation | None = None
        self._progress = output.Progress()

    def update(self, operation: Operation | None) -> None:
        if operation is None:
            self._progress.update(operation_wait.UNREACHABLE)
            return
        self.operation = operation
        if not operation.is_finished:
            self._progress.update(describe_progress(operation))

    @contextlib.contextmanager
    def reporting(self) -> Iterator[None]:
        try:
            yield
        except asyncio.CancelledError:
            self._progress.done()
            if (operation := self.operation) is not None:
                raise Failure(
                    f"interrupted; the {printable(operation.title)} is undone unless all data was "
                    f"transferred; follow it with 'skep operation wait {display_id(operation)}'",
                    Exit.INTERRUPTED,
                ) from None
            raise
        finally:
            self._progress.done()


def export(options: VolumeExportOptions) -> None:
    """Save a volume's files as a tar archive, or its service's dump."""
    if options.file != STDIO and os.path.lexists(options.file) and not options.overwrite:
        raise Failure(
            f"{options.file} already exists; choose another file or use --overwrite", Exit.REFUSED
        )

    async def script(cluster: Cluster) -> None:
        reporter = _Reporter()
        chunks = cluster.volumes.export(
            options.name,
            node=options.node or "",
            files=options.raw,
            retained=options.retained or "",
            progress=reporter.update,
        )
        async with contextlib.aclosing(chunks):
            with reporter.reporting(), open_atomic(options.file) as file:
                async for data in chunks:
                    file.write(data)
        assert reporter.operation is not None
        run = (await cluster.operations.get(reporter.operation.id)).backup
        assert run is not None
        assert run.export is not None
        content = f"a dump of {run.service}" if run.export.is_dump else "a tar archive of its files"
        output.note(printable(f"exported {reporter.operation.subject} as {content}"))
        await operation_wait.follow(cluster, reporter.operation)

    session.run(options, script)


def import_(options: VolumeImportOptions) -> None:
    """Replace a volume's data with a tar archive or an exported dump."""

    async def script(cluster: Cluster, chunks: AsyncIterator[bytes], size_bytes: int) -> None:
        reporter = _Reporter()
        with reporter.reporting():
            operation = await cluster.volumes.import_(
                options.name,
                chunks,
                node=options.node or "",
                size_bytes=size_bytes,
                no_retain=options.no_retain,
                progress=reporter.update,
            )
        await operation_wait.follow(cluster, operation)
        await _note_choices(cluster, [await cluster.volumes.get(options.name)])

    try:
        with _open_input(options.file) as file:
            chunks = portability.read_chunks(file.fileno(), READ_BYTES)
            size_bytes = os.fstat(file.fileno()).st_size
            session.run(options, lambda cluster: script(cluster, chunks, size_bytes))
    except OSError as error:
        raise Failure(f"{options.file}: {error.strerror}", Exit.USAGE) from None


@contextlib.contextmanager
def _open_input(path: str) -> Iterator[BinaryIO]:
    if path == STDIO:
        yield sys.stdin.buffer
    else:
        with open(path, "rb") as file:
            yield file
