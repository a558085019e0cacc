"""`skep volume ...` and `skep storage ...`."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import AsyncIterator, Iterable, Iterator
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
from skep.domain.messages.execution import ExecSpec
from skep.domain.messages.files import VolumeView
from skep.domain.rows.objects import Revision, Task
from skep.domain.rows.pool import StorageView
from skep.domain.rows.states import TaskState
from skep.domain.spec.storage import BACKUP_LABEL, LOCAL, SHARED
from skep.explain.text import megabytes
from skep.listing import filters
from skep.listing.fields import Field, Fields
from skep.listing.objects import labels_text, plain

STDIO = "-"
READ_BYTES = 256 * 1024
SHARED_TRUST = (
    "note: root on any node can read, change and delete all shared volumes, and take over nodes "
    "that run release 0.2.0 or an unconfined GlusterFS; see docs/storage.md"
)


def create(options: VolumeCreateOptions) -> None:
    """Create a volume, and print its name."""
    from skep.cli.spec.lists import named_values

    given = dict(named_values("--opt", options.opt, least="KEY=VALUE"))
    labels = dict(named_values("--label", options.label, least="KEY=VALUE"))

    async def script(cluster: Cluster) -> None:
        view = await cluster.volumes.create(
            options.name, driver=options.driver, options=given, labels=labels
        )
        print(view.volume.name)

    session.run(options, script)


@session.on_cluster
async def ls(cluster: Cluster, options: VolumeListOptions) -> None:
    """List volumes with the nodes that have them."""
    nodes = await cluster.nodes.list(is_stale=options.stale)
    names = {str(node.id): node.name for node in nodes}
    views = await cluster.volumes.list(is_stale=options.stale, bind_mounts=options.bind_mounts)
    services = [view.service for view in await cluster.services.list(is_stale=options.stale)]
    existing = {service.name for service in services}
    on_each_node = {each.name for each in services if not each.spec.mode.is_counted}
    found = filters.volumes(views, options.filter, names)

    def places(view: VolumeView) -> list[dict[str, Any]]:
        """Nodes with the slots that it was created for, such as "db.1" or "agent.w1"."""
        found = []
        for at in view.volume.places:
            node, service = names.get(at.node_id, at.node_id), at.service_name
            name = f"{service}.{node if service in on_each_node else at.slot}"
            found.append({"node": node, "service": service, "slot": at.slot, "name": name})
        for gone in view.volume.lost:
            node, service = gone.node_name, gone.service_name
            name = f"{service}.{gone.slot}"
            of = {"node": node, "service": service, "slot": gone.slot, "name": name}
            found.append({**of, "is_lost": True})
        # A renamed service keeps its entry for a rollback, but its successor has the files.
        taken = {at["node"] for at in found if at["service"] in existing}
        return [at for at in found if at["service"] in existing or at["node"] not in taken]

    def scope(view: VolumeView) -> str:
        return "global" if view.volume.driver == SHARED else "local"

    def state(view: VolumeView) -> str:
        if view.volume.restore_id:
            return "being restored"
        nodes = ", ".join(names.get(node, node) for node in view.volume.partly_restored_on)
        return f"partly restored on {nodes}" if nodes else ""

    fields: Fields[VolumeView] = (
        Field("name", "NAME", lambda view: view.volume.name),
        Field("driver", "DRIVER", lambda view: view.volume.driver or LOCAL),
        Field("places", "NODES", places, _text),
        Field("services", "SERVICES", lambda view: len(view.services)),
        Field("state", "STATE", state, is_hidden=not any(map(state, found))),
        Field("", "SCOPE", scope, is_hidden=True),
        Field("", "LABELS", lambda view: labels_text(view.volume.labels), is_hidden=True),
        Field("id", "", lambda view: view.volume.id),
    )
    if options.size:
        sizes = {view.volume.id: await _size(cluster, view) for view in found}
        size: Field[VolumeView] = Field(
            "size", "SIZE", lambda view: sizes[view.volume.id], lambda n: megabytes(n) if n else ""
        )
        fields = (*fields[:-1], size, fields[-1])
    show(found, fields, options, key="name")


def _text(places: list[dict[str, Any]]) -> str:
    return ", ".join(
        f"{'lost with ' if 'is_lost' in at else ''}{at['node']} ({at['name']})"
        if at["service"]
        else "awaits a restore"
        for at in places
    )


async def _size(cluster: Cluster, view: VolumeView) -> int | None:
    """The size of a volume's files on all nodes; None where it can't be measured now."""
    if view.volume.is_bind:
        return None
    nodes = dict.fromkeys(str(at.node_id) for at in view.volume.places) or {"": None}
    try:
        return sum([await cluster.volumes.measure(view.volume.id, node=node) for node in nodes])
    except (client.Refused, client.NotFound) as error:
        output.note(f"skep: note: {view.volume.name} can't be measured: {error}")
        return None


@session.on_cluster
async def inspect(cluster: Cluster, options: VolumeInspectOptions) -> None:
    """Show whole volumes."""
    views = [await cluster.volumes.get(ref) for ref in options.refs]
    output.write([plain(view) for view in views], shape=options.format)


@session.on_cluster
async def rm(cluster: Cluster, options: VolumeRemoveOptions) -> None:
    """Remove volumes with their files."""
    for ref in options.refs:
        view = await cluster.volumes.get(ref)
        # Managers reject a named volume that a service uses, even one that is scaled to zero.
        if not options.force and (not view.services or view.volume.anonymous is not None):
            for where in await deletion.files_of(cluster, [view]):
                deletion.confirm(f"Delete all files of volume {where}?")
        timeout_s = None if options.detach else options.timeout
        await deletion.remove_volume(cluster, view.volume, timeout_s)


# ------------------------------------------------------------------------------------- backups


def backup(options: VolumeBackupOptions) -> None:
    """Save a volume's files as a tar archive."""
    from skep.cli.commands.backup import written

    if options.file != STDIO and os.path.lexists(options.file) and not options.overwrite:
        raise Failure(
            f"{options.file} exists; name another file, or give --overwrite", Exit.REFUSED
        )

    async def script(cluster: Cluster) -> None:
        view = await cluster.volumes.get(options.name)
        async with _prepared(cluster, view):
            with written(options.file) as file:
                async for data in cluster.volumes.backup(view.volume.id, node=options.node or ""):
                    file.write(data)

    session.run(options, script)


def restore(options: VolumeRestoreOptions) -> None:
    """Replace a volume's files by those of a tar archive, or begin again without them."""
    if sum(map(bool, (options.file, options.empty, options.existing))) != 1:
        raise Failure(
            "give either FILE, or --empty to begin without a backup, or --existing to continue "
            "with the files that are there",
            Exit.USAGE,
        )

    async def without_backup(cluster: Cluster) -> None:
        volume = (await cluster.volumes.get(options.name)).volume
        if options.existing and not options.node and any(at.service_name for at in volume.lost):
            raise Failure(f"--existing needs --node: which node has {volume.name}?", Exit.USAGE)
        if options.existing and volume.lost and not volume.is_bind:
            # This fails if there are no files to continue with.
            await cluster.volumes.measure(volume.id, node=options.node or "")
        accepts_partial = options.existing and bool(volume.partly_restored_on)
        view = await cluster.volumes.renew(
            options.name, node=options.node or "", accepts_partial=accepts_partial
        )
        _note_lost(view)

    async def from_backup(cluster: Cluster, parts: Iterable[bytes]) -> None:
        await cluster.volumes.restore(options.name, parts, node=options.node or "")
        _note_lost(await cluster.volumes.get(options.name))

    if not options.file:
        session.run(options, without_backup)
        return
    try:
        with _opened(options.file) as file:
            parts = iter(lambda: file.read(READ_BYTES), b"")
            session.run(options, lambda cluster: from_backup(cluster, parts))
    except OSError as error:
        raise Failure(f"{options.file}: {error.strerror}", Exit.USAGE) from None


def _note_lost(view: VolumeView) -> None:
    for place in view.volume.lost:
        output.note(
            f"{place.service_name}.{place.slot} still waits for its copy of {view.volume.name} "
            f"from {place.node_name}; restore that one as well"
        )


@contextlib.contextmanager
def _opened(path: str) -> Iterator[BinaryIO]:
    if path == STDIO:
        yield sys.stdin.buffer
    else:
        with open(path, "rb") as file:
            yield file


@contextlib.asynccontextmanager
async def _prepared(cluster: Cluster, view: VolumeView) -> AsyncIterator[None]:
    """While a volume is saved: services that use it have run their `before` command in one task
    each, and run their `after` command at the end, also after an error."""
    begun: list[tuple[Task, ExecSpec]] = []
    try:
        for name in view.services:
            if (chosen := await _choose_task(cluster, name)) is None:
                continue
            task, revision = chosen
            if after := _read_command(revision, "after"):
                begun.append((task, after))
            if before := _read_command(revision, "before"):
                await _run(cluster, task, before)
        yield
    finally:
        for task, command in reversed(begun):
            await _run(cluster, task, command)


async def _choose_task(cluster: Cluster, name: str) -> tuple[Task, Revision] | None:
    """Return a service's latest running task, and the latest revision that describes that task.

    Commands must not come from the service's current spec: a deployer may have written it, while an
    outdated task still has what only an admin could give it.
    """
    service = (await cluster.services.get(name)).service
    revisions = await cluster.services.history(service.id)
    if not any(_has_commands(revision) for revision in revisions):
        return None
    tasks = await cluster.tasks.list(service=service.id)
    running = {
        task.revision: task for task in tasks[::-1] if task.status.state is TaskState.RUNNING
    }
    for revision in revisions:
        if task := running.get(revision.task_revision or revision.number):
            if _has_commands(revisions[0]) and not _has_commands(revision):
                raise Failure(
                    f"{name} has x-backup commands, but no running task of a revision that has "
                    "them; wait for its update, or roll it back",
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
    done = await cluster.tasks.exec(task.id, command)
    if done.exit_code:
        errors = done.stderr.decode(errors="replace").strip().splitlines()[-1:]
        why = f": {errors[0]}" if errors else ""
        raise Failure(
            f"'{command.argv[-1]}' in {task.name}: exit code {done.exit_code}{why}", Exit.REFUSED
        )


@session.on_cluster
async def enable(cluster: Cluster, options: StorageEnableOptions) -> None:
    """Have the cluster store shared volumes."""
    output.note(SHARED_TRUST)
    await _show(
        cluster,
        await cluster.volumes.enable_shared(options.node, replace_after_s=options.replace_after),
    )


@session.on_cluster
async def status(cluster: Cluster, options: StorageStatusOptions) -> None:
    """Show which nodes store, and how they are."""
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
