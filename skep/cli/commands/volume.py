"""`skep volume ...` and `skep storage ...`."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping
from typing import Any, BinaryIO

from skep import client
from skep.cli.cluster import deletion, session
from skep.cli.errors import Exit, Failure
from skep.cli.parser.storage import (
    StorageEnableOptions,
    StorageStatusOptions,
    VolumeBackupOptions,
    VolumeCreateOptions,
    VolumeInspectOptions,
    VolumeListOptions,
    VolumeRemoveOptions,
    VolumeRestoreOptions,
)
from skep.cli.terminal import output
from skep.cli.views.table import show
from skep.client import Cluster
from skep.domain.base import lookup
from skep.domain.members import find_slot_in_name
from skep.domain.messages.execution import ExecSpec
from skep.domain.messages.files import VolumeView
from skep.domain.rows.objects import Revision, Task, Volume
from skep.domain.rows.pool import StorageView
from skep.domain.spec.service import ServiceSpec
from skep.domain.spec.storage import BACKUP_LABEL, LOCAL, SHARED
from skep.explain.text import megabytes
from skep.listing import filters
from skep.listing.fields import Field, Fields
from skep.listing.objects import labels_text, to_json_value

STDIO = "-"
READ_BYTES = 256 * 1024
SHARED_TRUST = (
    "note: root on any node can read, modify and delete all shared volumes, and can take over "
    "nodes that run an unconfined GlusterFS; see docs/storage.md"
)


def create(options: VolumeCreateOptions) -> None:
    """Create a volume and print its name."""
    from skep.cli.spec.lists import named_values

    driver_options = dict(named_values("--opt", options.opt, expected="KEY=VALUE"))
    labels = dict(named_values("--label", options.label, expected="KEY=VALUE"))

    async def script(cluster: Cluster) -> None:
        view = await cluster.volumes.create(
            options.name, driver=options.driver, options=driver_options, labels=labels
        )
        print(view.volume.name)

    session.run(options, script)


@session.on_cluster
async def ls(cluster: Cluster, options: VolumeListOptions) -> None:
    """List volumes and the nodes that store them."""
    nodes = await cluster.nodes.list(allow_stale=options.stale)
    names = {str(node.id): node.name for node in nodes}
    views = await cluster.volumes.list(allow_stale=options.stale, bind_mounts=options.bind_mounts)
    services = [view.service for view in await cluster.services.list(allow_stale=options.stale)]
    existing = {service.name for service in services}
    on_each_node = {service.name for service in services if not service.spec.mode.is_counted}
    matching = filters.volumes(views, options.filter, names)

    def places(view: VolumeView) -> list[dict[str, Any]]:
        """Return the nodes that store the volume, each with its slot, such as "db.1" or
        "agent.w1".
        """
        entries = []
        for location in view.volume.locations:
            node, service = names.get(location.node_id, location.node_id), location.service_name
            name = f"{service}.{node if service in on_each_node else location.slot}"
            entries.append({"node": node, "service": service, "slot": location.slot, "name": name})
        for lost in view.volume.lost:
            node, service = lost.node_name, lost.service_name
            name = f"{service}.{lost.slot}"
            entry = {"node": node, "service": service, "slot": lost.slot, "name": name}
            entries.append({**entry, "is_lost": True})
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
        return _describe_state(view.volume, names)

    fields: Fields[VolumeView] = (
        Field("name", "NAME", lambda view: view.volume.name),
        Field("driver", "DRIVER", lambda view: view.volume.driver or LOCAL),
        Field("locations", "NODES", places, _text),
        Field("services", "SERVICES", lambda view: len(view.services)),
        Field("state", "STATE", state, is_hidden=not any(map(state, matching))),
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
    show(matching, fields, options, key="name")


def _describe_state(volume: Volume, names: Mapping[str, str]) -> str:
    if volume.restore_id or volume.lock:
        return f"being {volume.lock.activity if volume.lock else 'restored'}"
    nodes = ", ".join(names.get(node, node) for node in volume.partly_restored_on)
    states = [f"partly restored on {nodes}"] if nodes else []
    for copy in volume.old_copies:
        kind = "incomplete" if copy.is_partial else "old"
        states.append(f"{kind} copy on {names.get(copy.node_id, copy.node_id)}")
    return ", ".join(states)


def _text(locations: list[dict[str, Any]]) -> str:
    return ", ".join(
        f"{'lost with ' if 'is_lost' in location else ''}{location['node']} ({location['name']})"
        if location["service"]
        else "waiting for restore"
        for location in locations
    )


async def _size(cluster: Cluster, view: VolumeView) -> int | None:
    """Return a volume's total size across nodes, or None if it cannot be measured now."""
    if view.volume.is_bind:
        return None
    nodes = dict.fromkeys(str(location.node_id) for location in view.volume.locations) or {"": None}
    try:
        return sum([await cluster.volumes.measure(view.volume.id, node=node) for node in nodes])
    except (client.FailedPrecondition, client.NotFound) as error:
        output.note(f"skep: note: cannot measure {view.volume.name}: {error}")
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
        if options.old_copy is not None:
            if not options.force:
                deletion.confirm(f"Delete the old copy of {ref} on {options.old_copy}?")
            await deletion.remove_old_copy(cluster, view.volume, options.old_copy, timeout_s)
            continue
        # Managers refuse to remove a named volume that a service uses, even if the service is
        # scaled to zero.
        if not options.force and (not view.services or view.volume.anonymous is not None):
            for description in await deletion.describe_volume_data(cluster, [view]):
                deletion.confirm(f"Delete all data in volume {description}?")
        await deletion.remove_volume(cluster, view.volume, timeout_s)


# ------------------------------------------------------------------------------------- backups


def backup(options: VolumeBackupOptions) -> None:
    """Save a volume's files as a tar archive."""
    from skep.cli.commands.cluster_backup import open_atomic

    if options.file != STDIO and os.path.lexists(options.file) and not options.overwrite:
        raise Failure(
            f"{options.file} already exists; choose another file or use --overwrite", Exit.REFUSED
        )

    async def script(cluster: Cluster) -> None:
        view = await cluster.volumes.get(options.name)
        async with _backup_hooks(cluster, view, options.node or ""):
            with open_atomic(options.file) as file:
                async for data in cluster.volumes.backup(view.volume.id, node=options.node or ""):
                    file.write(data)

    session.run(options, script)


def restore(options: VolumeRestoreOptions) -> None:
    """Restore a volume from a tar archive, or resume using it without a backup."""
    if sum(map(bool, (options.file, options.empty, options.existing))) != 1:
        raise Failure(
            "specify exactly one of FILE, --empty (start without data) or --existing (keep the "
            "files on the node)",
            Exit.USAGE,
        )

    async def without_backup(cluster: Cluster) -> None:
        volume = (await cluster.volumes.get(options.name)).volume
        if (
            options.existing
            and not options.node
            and any(location.service_name for location in volume.lost)
        ):
            raise Failure(
                f"--existing requires --node, to identify the node that has {volume.name}",
                Exit.USAGE,
            )
        may_conflict = options.empty and options.node and volume.old_copies
        if may_conflict and volume.old_copy_on((await cluster.nodes.get(options.node or "")).id):
            raise Failure(
                f"node {options.node} has an old copy of {volume.name}; use it with --existing, "
                f"or delete it: skep volume rm {volume.name} --old-copy {options.node}",
                Exit.REFUSED,
            )
        if options.existing and volume.lost and not volume.is_bind:
            # This fails if the node has no files for the volume.
            await cluster.volumes.measure(volume.id, node=options.node or "")
        accept_partial = options.existing and bool(volume.partly_restored_on)
        view = await cluster.volumes.renew(
            options.name, node=options.node or "", accept_partial=accept_partial
        )
        _note_lost(view)

    async def from_backup(cluster: Cluster, parts: Iterable[bytes]) -> None:
        await cluster.volumes.restore(options.name, parts, node=options.node or "")
        _note_lost(await cluster.volumes.get(options.name))

    if not options.file:
        session.run(options, without_backup)
        return
    try:
        with _open_input(options.file) as file:
            parts = iter(lambda: file.read(READ_BYTES), b"")
            session.run(options, lambda cluster: from_backup(cluster, parts))
    except OSError as error:
        raise Failure(f"{options.file}: {error.strerror}", Exit.USAGE) from None


def _note_lost(view: VolumeView) -> None:
    for place in view.volume.lost:
        output.note(
            f"{place.service_name}.{place.slot} is still waiting for its copy of "
            f"{view.volume.name} from {place.node_name}; restore that copy too"
        )


@contextlib.contextmanager
def _open_input(path: str) -> Iterator[BinaryIO]:
    if path == STDIO:
        yield sys.stdin.buffer
    else:
        with open(path, "rb") as file:
            yield file


@contextlib.asynccontextmanager
async def _backup_hooks(cluster: Cluster, view: VolumeView, node: str) -> AsyncIterator[None]:
    """Run the backup hooks of the services that use a volume.

    Each service's `before` command runs in one of its tasks on entry. Its `after` command runs on
    exit, even after an error.
    """
    pending_after: list[tuple[Task, ExecSpec]] = []
    node_id = (await cluster.nodes.get(node)).id if node and view.volume.locations else ""
    try:
        for name in view.services:
            if (selected := await _choose_task(cluster, name, view.volume, node_id)) is None:
                continue
            task, revision = selected
            if after := _read_command(revision, "after"):
                pending_after.append((task, after))
            if before := _read_command(revision, "before"):
                await _run(cluster, task, before)
        yield
    finally:
        for task, command in reversed(pending_after):
            await _run(cluster, task, command)


def _has_files(task: Task, spec: ServiceSpec, volume: Volume, node_id: str) -> bool:
    """Return whether a task mounts the copy of a volume that is being backed up."""
    slots = {find_slot_in_name(mount.source, volume.name) for mount in spec.task.run.mounts}
    is_in_slot = slots <= {None} or task.slot in slots
    return is_in_slot and node_id in ("", task.node_id)


async def _choose_task(
    cluster: Cluster, name: str, volume: Volume, node_id: str
) -> tuple[Task, Revision] | None:
    """Return a service's latest running task that has the files, and its latest revision.

    Backup commands are taken from that revision rather than from the current spec. Otherwise, a
    deployer could run commands in an outdated task that still has admin-granted privileges.
    """
    service = (await cluster.services.get(name)).service
    revisions = await cluster.services.history(service.id)
    if not any(_has_commands(revision) for revision in revisions):
        return None
    tasks = await cluster.tasks.list(service=service.id)
    running = {
        task.revision: task
        for task in tasks[::-1]
        if task.status.is_up and _has_files(task, service.spec, volume, node_id)
    }
    for revision in revisions:
        if task := running.get(revision.task_revision or revision.number):
            if _has_commands(revisions[0]) and not _has_commands(revision):
                raise Failure(
                    f"{name} has x-backup commands, but no running task uses a revision that "
                    "defines them; wait for its update to finish, or roll it back",
                    Exit.REFUSED,
                )
            return task, revision
    return None


def _has_commands(revision: Revision) -> bool:
    return any(_read_command(revision, when) for when in ("before", "after"))


def _read_command(revision: Revision, when: str) -> ExecSpec | None:
    command = lookup(revision.spec.labels, BACKUP_LABEL + when)
    argv = ("/bin/sh", "-c", command or "")
    return ExecSpec(argv=argv, is_confined=revision.is_confined) if command else None


async def _run(cluster: Cluster, task: Task, command: ExecSpec) -> None:
    result = await cluster.tasks.exec(task.id, command)
    if result.exit_code:
        errors = result.stderr.decode(errors="replace").strip().splitlines()[-1:]
        detail = f": {errors[0]}" if errors else ""
        raise Failure(
            f"'{command.argv[-1]}' failed in {task.name} with exit code {result.exit_code}{detail}",
            Exit.REFUSED,
        )


@session.on_cluster
async def enable(cluster: Cluster, options: StorageEnableOptions) -> None:
    """Enable shared volumes in the cluster."""
    output.note(SHARED_TRUST)
    await _show(
        cluster,
        await cluster.volumes.enable_shared(options.node, replace_after_s=options.replace_after),
    )


@session.on_cluster
async def status(cluster: Cluster, options: StorageStatusOptions) -> None:
    """Display the storage nodes and their health."""
    await _show(cluster, await cluster.volumes.shared())


async def _show(cluster: Cluster, view: StorageView) -> None:
    names = {node.id: node.name for node in await cluster.nodes.list()}
    stored = [names.get(brick.node_id, brick.node_id) for brick in view.pool.bricks]
    if len(stored) == 1:
        print(f"shared volumes are stored on {stored[0]}")
    else:
        print(
            f"shared volumes are stored on {stored[0]} and {stored[1]}; {stored[2]} is the arbiter"
        )
    for problem in view.problems:
        print(f"  {problem}")
