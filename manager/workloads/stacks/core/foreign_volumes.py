"""Keeps new members from ignoring a volume that Compose or Swarm has left on a node.

Such a volume has no row, so `member_guard` cannot protect it. The nodes are asked for it instead,
when a service is first deployed with `x-members`.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from skep.domain.members import SLOT
from skep.domain.messages.paths import PATHS_LIMIT
from skep.domain.options.items import VOLUME_NAME
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service, Volume
from skep.domain.spec.service import DOCKER, ServiceSpec, StackSpec
from skep.domain.spec.storage import MountKind
from skep.domain.storage import writable_storage_of
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View
from skep.manager.workloads.stacks.core.path_survey import PathSurvey


def volumes_to_probe(view: View, stack: StackSpec) -> tuple[str, ...]:
    """Return the volumes that would hold the data of a stack's new members without `x-members`."""
    names = [name for spec in stack.services for name, _ in _list_unknown(view, stack.name, spec)]
    if not names:
        return ()
    # A node keeps a removed volume until it has had the time to delete it.
    removed = {volume.name for node in view.all(Node) for volume in node.removed_volumes}
    return tuple(name for name in dict.fromkeys(names) if name not in removed)[:PATHS_LIMIT]


def check(view: View, stack: str, specs: Mapping[str, ServiceSpec], survey: PathSurvey) -> None:
    """Raise CallError if members would start on empty volumes in place of an unknown volume.

    `specs` are keyed by their field path in the request.
    """
    if not any(survey.volumes.values()):
        return
    for field, spec in specs.items():
        for name, is_split in _list_unknown(view, stack, spec):
            holders = (view.get(Node, id_) for id_, has in survey.volumes.items() if name in has)
            nodes = sorted(node.name for node in holders if node is not None)
            if not nodes or (not is_split and len(nodes) >= spec.replicas):
                continue
            outcome = f"use {name}-N instead" if is_split else "start other members without it"
            raise failed_precondition(
                f"service {spec.name!r} may have data in volume {name} on {', '.join(nodes)}, "
                f"which Skep did not create, but would {outcome}; to keep the data, first deploy "
                "the service as it ran before, without x-members and constrained to the nodes that "
                f"have the volume, and then add x-members and set 'name: \"{name}\"' on the "
                f"volume; to start without it, run 'docker volume rm {name}' there, and deploy "
                "again",
                f"{field}.has_members",
            )


def _list_unknown(view: View, stack: str, spec: ServiceSpec) -> Iterator[tuple[str, bool]]:
    """Yield the plain name of each volume without known data, and whether members split it."""
    if not spec.has_members or spec.task.engine != DOCKER:
        return
    current = view.named(Service, spec.name)
    if current is not None and current.spec.has_members:
        return
    for storage in writable_storage_of(spec):
        name = storage.name.removesuffix(f"-{SLOT}")
        is_own = name.startswith(f"{stack}_") and VOLUME_NAME.fullmatch(name)
        is_split = name != storage.name
        if storage.mount.kind is not MountKind.VOLUME or not is_own:
            continue
        if not (is_split or storage.is_local):
            continue
        rows = (view.named(Volume, item) for item in (name, storage.name.replace(SLOT, "1")))
        if not any(row and (row.locations or row.lost or row.last_writer) for row in rows):
            yield name, is_split
