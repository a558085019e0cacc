"""Lists the local volumes that the slots of a service will mount, and which to probe for."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from skep.domain.base import NodeId, ServiceId, Struct, TaskId, replace
from skep.domain.members import SLOT
from skep.domain.messages.control import (
    CreateServiceRequest,
    DeployStackRequest,
    UpdateServiceRequest,
)
from skep.domain.messages.files import CreateVolumeRequest
from skep.domain.messages.paths import PATHS_LIMIT
from skep.domain.messages.restores import RecoverVolumeRequest
from skep.domain.options.items import VOLUME_NAME
from skep.domain.project import volume_name
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service, Task, Volume
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import ServiceSpec
from skep.domain.spec.stacklabel import labeled_stack
from skep.domain.spec.storage import LOCAL
from skep.domain.storage import (
    Storage,
    StorageKind,
    is_directory_volume,
    storage_of,
    writable_storage_of,
)
from skep.domain.volumes import slot_name_of
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.services.revisions import stack_name
from skep.manager.workloads.resources.core.find import find_volume_or_service


@dataclass(frozen=True)
class Claim:
    """A local volume that a service mounts."""

    storage: Storage
    name: str = ""
    """Empty if the name depends on the node."""
    slot: int | None = None
    """The only slot that uses the name, or None if all slots do."""
    names_by_node: Mapping[NodeId, str] = field(default_factory=dict)

    @property
    def names(self) -> tuple[str, ...]:
        """The names that the volume may have."""
        return (self.name,) if self.name else tuple(dict.fromkeys(self.names_by_node.values()))

    def name_on(self, node_id: NodeId) -> str:
        """Return the name that the volume has on a node."""
        return self.name or self.names_by_node.get(node_id, "")


def list_slots(spec: ServiceSpec) -> range:
    """Return the slots that a counted service can reach. A stopped service has its first slot."""
    count = spec.replicas if spec.autoscale is None else spec.autoscale.max_replicas
    first = 0 if spec.mode.is_job else 1
    return range(first, first + min(max(count, 1), PATHS_LIMIT))


def list_claims(view: View, spec: ServiceSpec, stack: str) -> Iterator[Claim]:
    """Yield the volumes in which a service stores its files on the nodes' disks."""
    for storage in storage_of(spec):
        if storage.kind is not StorageKind.LOCAL or not is_directory_volume(storage.mount):
            continue
        if "{{" in storage.name:
            yield from itertools.islice(_expand(view, spec, stack, storage), PATHS_LIMIT)
        elif VOLUME_NAME.fullmatch(storage.name):
            yield Claim(storage, storage.name)


def _expand(view: View, spec: ServiceSpec, stack: str, storage: Storage) -> Iterator[Claim]:
    """Yield the claims of a volume with a templated name."""
    service = view.named(Service, spec.name)
    service_id = ServiceId("new") if service is None else service.id
    task = Task(id=TaskId(""), service_id=service_id, service_name=spec.name, revision=0, slot=0)

    def expand(slot: int, node: Node | None = None) -> str:
        pinned_node_id = None if spec.mode.is_counted or node is None else node.id
        in_slot = replace(task, slot=slot, pinned_node_id=pinned_node_id)
        return slot_name_of(storage.mount, spec, in_slot, stack, node)

    is_per_slot = spec.mode.is_counted and ".Task.Slot" in storage.name
    is_per_node = ".Node." in storage.name or not spec.mode.is_counted
    nodes = [node for node in view.all(Node) if node.runs_tasks] if is_per_node else []
    slots = list_slots(spec)[: max(PATHS_LIMIT // max(len(nodes), 1), 1) if is_per_slot else 1]
    for slot in slots:
        names = {node.id: name for node in nodes if (name := expand(slot, node))}
        claim = Claim(storage, "" if is_per_node else expand(slot), names_by_node=names)
        if claim.names:
            yield Claim(storage, claim.name, slot if is_per_slot else None, names)


def list_unsplit_names(spec: ServiceSpec, stack: str) -> Iterator[str]:
    """Yield the names that the separate volumes of members would have without `x-members`."""
    for storage in writable_storage_of(spec) if spec.has_members else ():
        name = storage.name.removesuffix(f"-{SLOT}")
        if name != storage.name and name.startswith(f"{stack}_") and VOLUME_NAME.fullmatch(name):
            yield name


def name_in_compose(name: str, stack: str) -> str:
    """Return the name that Compose gives a stack's volume. Its project names are lowercase."""
    return stack.lower() + name.removeprefix(stack) if name.startswith(f"{stack}_") else name


def is_running_with(view: View, service: Service | None, claim: Claim) -> bool:
    """Return whether a service already mounts a volume, and has a running task."""
    if service is None or all(item.name != claim.storage.name for item in storage_of(service.spec)):
        return False
    tasks = view.tasks_of_service(service.id)
    return any(task.is_wanted and task.status.state is TaskState.RUNNING for task in tasks)


def volumes_to_probe(view: View, request: Struct) -> tuple[str, ...]:
    """Return the names of the volumes that a request may start to use.

    Raises:
        CallError: The request refers to a volume that does not exist.
    """
    names: Iterable[str] = ()
    match request:
        case CreateVolumeRequest() if request.driver in ("", LOCAL) and not request.driver_options:
            names = filter(VOLUME_NAME.fullmatch, (request.name,))
        case RecoverVolumeRequest() if request.node:
            row = find_volume_or_service(view, request.ref)
            names = (row.name,) if isinstance(row, Volume) and row.ledger.unknown else ()
        case DeployStackRequest(spec=spec):
            relative = (volume_name(spec.name, local.path) for local in spec.local_paths)
            names = itertools.chain(
                _list_names(view, spec.services, spec.name),
                (name for name in relative if _is_unsettled(view.named(Volume, name))),
            )
        case CreateServiceRequest() | UpdateServiceRequest():
            stack = request.stack or stack_name(view, view.named(Service, request.spec.name))
            names = _list_names(view, (request.spec,), stack or labeled_stack(request.spec.labels))
    selected: dict[str, None] = {}
    for name in names:
        selected[name] = None
        if len(selected) == PATHS_LIMIT:
            break
    return tuple(selected)


def _list_names(view: View, specs: Sequence[ServiceSpec], stack: str) -> Iterator[str]:
    """Yield the names to probe for. Those of later slots come last, in case there are too many."""
    later: list[str] = []
    for spec in specs:
        service = view.named(Service, spec.name)
        if service is None or not service.spec.has_members:
            yield from list_unsplit_names(spec, stack)
        for claim in list_claims(view, spec, stack):
            is_new = any(_is_unsettled(view.named(Volume, name)) for name in claim.names)
            if not is_new and is_running_with(view, service, claim):
                continue
            if claim.name and (claim.slot or 0) <= 1:
                yield from (claim.name, name_in_compose(claim.name, stack))
            elif len(later) < PATHS_LIMIT:
                later += claim.names
    yield from later


def _is_unsettled(volume: Volume | None) -> bool:
    """Return whether a volume has no data yet, or has an unknown copy."""
    return volume is None or not volume.ledger.current or bool(volume.ledger.unknown)
