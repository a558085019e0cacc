"""Records which version of each project path its volume should have; see `Shipment`.

Every change to a service passes through `ship_changes`, so each kind of update and rollback takes
its files along. Creating a service ships nothing, as a one-off run may copy an outdated spec.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Sequence

from skep.domain.base import replace
from skep.domain.options.option import with_value
from skep.domain.project import PATHS_LIMIT
from skep.domain.rows.objects import Service, Volume
from skep.domain.rows.shipments import Shipment
from skep.domain.rows.stacks import Stack, StackRevision
from skep.domain.shipping import compute_version, find_shipment, is_shipped
from skep.domain.spec.service import ServiceSpec, StackSpec
from skep.domain.spec.storage import Mount
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction


def list_mounts(specs: Iterable[ServiceSpec]) -> list[Mount]:
    """Return a mount for each project path that these specs have in a volume. The last one wins."""
    mounts = (mount for spec in specs for mount in spec.task.run.mounts if is_shipped(mount))
    return list({(mount.source, mount.subpath): mount for mount in mounts}.values())


def find_latest(volume: Volume | None, subpath: str) -> Shipment | None:
    """Return the latest shipment to a path in a volume, if there is one."""
    return (
        next((row for row in volume.shipments if row.subpath == subpath), None) if volume else None
    )


def find_current(view: View, mount: Mount) -> Shipment | None:
    """Return the shipment for a mount's path, unless the volume should have another version."""
    volume = view.named(Volume, mount.source)
    return None if volume is None else find_shipment(volume.shipments, mount)


def list_current(view: View, spec: ServiceSpec) -> tuple[Shipment, ...]:
    """Return the shipments that the tasks of a spec write."""
    return tuple(filter(None, (find_current(view, mount) for mount in list_mounts((spec,)))))


def list_versions(view: View, specs: Iterable[ServiceSpec]) -> tuple[str, ...]:
    """Return the versions of these specs' project paths that their volumes should have."""
    return tuple(sorted({item.version for spec in specs for item in list_current(view, spec)}))


def align(specs: Sequence[ServiceSpec], revision: StackRevision | None) -> list[ServiceSpec]:
    """Return specs for shipping only, in which a shared path has the files of `revision`."""
    versions = () if revision is None else revision.file_versions
    mounts = (mount for spec in specs for mount in list_mounts((spec,)))
    chosen = {(m.source, m.subpath): m for m in mounts if _identify(m)[2] in versions}

    def choose(spec: ServiceSpec) -> tuple[Mount, ...]:
        return tuple(chosen.get((m.source, m.subpath), m) for m in list_mounts((spec,)))

    return [with_value(spec, "task.run.mounts", choose(spec)) for spec in specs]


def describe(view: View, mount: Mount, *, is_rollback: bool) -> Shipment:
    """Return the shipment that gives a volume the files of a mount.

    A spec may not show that its project is in Git, so that is taken from the latest shipment.
    """
    assert mount.project is not None
    latest = find_latest(view.named(Volume, mount.source), mount.subpath)
    scopes = () if latest is None or mount.project.tracked_content else latest.scopes
    return Shipment(volume=mount.source, scopes=scopes, is_rollback=is_rollback)


def ship(tx: Transaction, mount: Mount, shipment: Shipment) -> None:
    """Make a mount's files the version that its volume should have, from `at_ns` or later."""
    volume = tx.named(Volume, mount.source)
    if volume is None or not volume.project_path or mount.project is None:
        return
    # The leader's clock may have been set back.
    at_ns = max((tx.now_ns, shipment.at_ns, *(earlier.at_ns + 1 for earlier in volume.shipments)))
    version = compute_version(mount.project)
    shipment = replace(shipment, subpath=mount.subpath, version=version, at_ns=at_ns)
    others = [earlier for earlier in volume.shipments if earlier.subpath != mount.subpath]
    tx.update(replace(volume, shipments=(*others, shipment)[-PATHS_LIMIT:]))


def ship_changes(tx: Transaction, old: Service, new: ServiceSpec, *, is_rollback: bool) -> None:
    """Ship the project paths that a service's new spec has in another version than its old one."""
    before = {_identify(mount) for mount in list_mounts((old.spec,))}
    for mount in list_mounts((new,)):
        is_changed = _identify(mount) not in before and find_current(tx, mount) is None
        if is_changed and not _is_superseded(tx, old, mount):
            ship(tx, mount, describe(tx, mount, is_rollback=is_rollback))


def _is_superseded(view: View, service: Service, mount: Mount) -> bool:
    """Return whether a stack has this version of a path, but has shipped another service's."""
    stack, wanted = view.get(Stack, service.stack_id or ""), _identify(mount)
    uses = {
        (spec.name, _identify(other)): other
        for spec in (() if stack is None else stack.spec.services)
        for other in list_mounts((spec,))
        if (other.source, other.subpath) == wanted[:2]
    }
    return (service.name, wanted) in uses and any(find_current(view, m) for m in uses.values())


def restore(
    tx: Transaction,
    failed: StackSpec,
    restored: StackSpec,
    base: StackRevision,
    retained: Container[str],
) -> None:
    """Ship the files of the spec that a stack is rolled back to, if the failed one has others.

    A failed deploy may have written files through a job, or through a service that the rollback
    removes, while the other services never left their revision. Where specs disagree, the
    `retained` services win, because they stay on their new version, and then the files of `base`.
    Jobs lose.
    """

    def list_uses(stack: StackSpec) -> set[tuple[str, tuple[str, str, str]]]:
        return {(s.name, _identify(mount)) for s in stack.services for mount in list_mounts((s,))}

    changed = {use[:2] for _, use in list_uses(failed) ^ list_uses(restored)}
    ranked = sorted(restored.services, key=lambda spec: not spec.mode.is_job)
    kept = (spec for spec in ranked if spec.name in retained and not spec.mode.is_job)
    for mount in list_mounts((*align(ranked, base), *kept)):
        if (mount.source, mount.subpath) in changed and find_current(tx, mount) is None:
            ship(tx, mount, describe(tx, mount, is_rollback=True))


def _identify(mount: Mount) -> tuple[str, str, str]:
    assert mount.project is not None
    return mount.source, mount.subpath, compute_version(mount.project)
