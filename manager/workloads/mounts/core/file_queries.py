"""Determines which project files the nodes compare before a deploy or a rollback."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from skep.domain import bundles, sqlite
from skep.domain.base import NodeId, replace
from skep.domain.messages.paths import FileQuery
from skep.domain.project import below, contains
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Secret, Volume
from skep.domain.rows.shipments import ALL_FILES, FileChoices, Shipment
from skep.domain.shipping import (
    CHOICES_LIMIT,
    MANIFEST_LIMIT_BYTES,
    Content,
    build_manifest,
    covers,
    find_shipment,
    knows_files,
    merge_layers,
    pack_manifest,
    unpack_manifest,
)
from skep.domain.spec.service import ServiceSpec, StackSpec
from skep.domain.spec.storage import LocalPath, Mount, MountKind, ProjectMount, content_of
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.services import shipments
from skep.manager.workloads.mounts.core import stored_content
from skep.manager.workloads.mounts.core.path_survey import is_given_up
from skep.manager.workloads.mounts.core.project_layout import Layout, locate


class PathQuery(NamedTuple):
    """A comparison of one project path."""

    path: str
    volume: Volume
    query: FileQuery
    restored: ProjectMount | None = None
    """For a rollback, the mount whose files `with_manifest` has to list."""


def list_holders(view: View, volume: Volume) -> list[NodeId]:
    """Return the nodes with a copy of a volume that tasks use, or may use again."""
    ids = dict.fromkeys(place.node_id for place in volume.ledger.usable)
    nodes = [(id_, view.get(Node, id_)) for id_ in ids]
    # A global service keeps running on its other nodes.
    return [id_ for id_, node in nodes if node and not is_given_up(node)] or list(ids)


def narrow_choices(choices: FileChoices, path: str) -> FileChoices:
    """Return the choices of a request that apply to a mount, with paths that are relative to it."""
    chosen = (*choices.use_local, *choices.use_node)
    nearest = max((at for at in chosen if contains(at, path)), key=_depth, default=None)

    def narrow(paths: tuple[str, ...]) -> tuple[str, ...]:
        inside = (below(path, at) for at in paths if at != path and contains(path, at))
        return tuple(sorted({*inside, *(("",) if nearest in paths else ())}))

    return FileChoices(use_local=narrow(choices.use_local), use_node=narrow(choices.use_node))


def _depth(path: str) -> int:
    return 0 if path == "." else len(path) + 1


def select_untracked(choices: FileChoices, paths: Iterable[LocalPath]) -> FileChoices:
    """Return the chosen paths that are in a mount, and at or below which Git tracks nothing.

    A SQLite database brings its WAL along. Raises Rejected if a manifest is corrupt.
    """
    selected = set()
    for local in (local for local in paths if local.tracked is not None):
        chosen = [at for at in choices.use_local[:CHOICES_LIMIT] if contains(local.path, at)]
        files = unpack_manifest(local.manifest) if chosen else {}
        # A file without a digest is tracked, but not checked out.
        tracked = [path for path, file in files.items() if file.is_tracked or not file.digest]
        for at in chosen:
            name = below(local.path, at).encode()
            if not any(covers(name, path) for path in tracked):
                selected.add(at)
                if name + sqlite.WAL in files:
                    selected.add(at + sqlite.WAL.decode())
    return FileChoices(use_local=tuple(sorted(selected)))


def query_deploy(view: View, spec: StackSpec, choices: FileChoices) -> Iterator[PathQuery]:
    """Yield a query for each of a deploy's local paths that is in a volume, or encloses one."""
    layout, copied = Layout(view, spec), select_untracked(choices, spec.local_paths)
    for local in (local for local in spec.local_paths if local.path in layout.requested):
        root = layout.find_root(local.path)
        is_volume = root is not None and root.kind is MountKind.VOLUME
        volume = view.named(Volume, root.source) if root and is_volume else None
        if root and volume and volume.stack == spec.name:
            query = FileQuery(
                volume=volume.name,
                subpath=locate(root, local.path),
                manifest=local.manifest[:MANIFEST_LIMIT_BYTES],
                choices=narrow_choices(choices, local.path),
                is_outside_git=local.tracked is None,
                copied_paths=narrow_choices(copied, local.path).use_local,
            )
            yield PathQuery(local.path, volume, query)
    for root in layout.list_enclosed():
        if (volume := view.named(Volume, root.source)) is not None:
            query = FileQuery(volume=volume.name, subpath=locate(root, root.path), scopes=ALL_FILES)
            yield PathQuery(root.path, volume, query)


def query_rollback(
    view: View, stack: str, specs: Iterable[ServiceSpec], choices: FileChoices
) -> Iterator[PathQuery]:
    """Yield a query for each mount that a rollback of a stack's services would change."""
    for mount in list_restored(view, specs):
        volume, project = view.named(Volume, mount.source), mount.project
        assert volume is not None, mount
        assert project is not None, mount
        parts = (view.get(Secret, use.id) for use in content_of((mount,)))
        if volume.stack == stack and all(part and part.stack == stack for part in parts):
            query = FileQuery(
                volume=volume.name,
                subpath=mount.subpath,
                scopes=shipments.describe(view, mount, is_rollback=False).scopes,
                choices=narrow_choices(choices, project.path),
                is_tracked_only=True,
            )
            yield PathQuery(project.path, volume, query, project)


def list_restored(view: View, specs: Iterable[ServiceSpec]) -> list[Mount]:
    """Return the mounts whose files a rollback to these specs would change."""
    return [
        mount
        for mount in shipments.list_mounts(specs)
        if mount.project
        and knows_files(mount.project)
        and shipments.find_current(view, mount) is None
        if (volume := view.named(Volume, mount.source)) and volume.project_path
    ]


def with_manifest(view: View, item: PathQuery) -> FileQuery:
    """Return a query with the files that a rollback restores. Raises Rejected if they are gone."""
    if item.restored is None:
        return item.query
    return replace(item.query, manifest=_list_files(view, item.restored))


def with_record(view: View, item: PathQuery, query: FileQuery) -> FileQuery:
    """Return a query with the files that were last shipped, as far as they are still stored."""
    shipment = shipments.find_latest(item.volume, query.subpath)
    layout = Layout(view, StackSpec(name=item.volume.stack))
    project = None if shipment is None else find_shipped(view, layout, shipment)
    record = b"" if project is None else _list_files(view, project)
    return replace(query, record=record, recorded_at_ns=shipment.at_ns if shipment else 0)


def find_shipped(view: View, layout: Layout, shipment: Shipment) -> ProjectMount | None:
    """Return the mount that has the files of a shipment, if the stack still stores them."""
    for mount in layout.iter_history():
        if find_shipment((shipment,), mount):
            is_stored = all(view.get(Secret, use.id) for use in content_of((mount,)))
            return mount.project if is_stored else None
    return None


def _list_files(view: View, project: ProjectMount) -> bytes:
    def unpack(content: Content) -> list[bundles.Entry]:
        parts = stored_content.find_parts(view, content)
        return bundles.unpack(b"".join(part.spec.data for part in parts))

    return pack_manifest(build_manifest(merge_layers(project, unpack)))
