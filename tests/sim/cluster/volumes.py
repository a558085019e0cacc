"""The directories that tasks mount, on local disks and on shared storage.

This is the ground truth for `tests.sim.checkers.data`. It resolves mounts as Docker and the kernel
do, independently of Skep's storage model.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass, field

from skep.domain.base import Pairs, TaskId, pairs
from skep.domain.filesystems import MOUNTS_ATTRIBUTE, describe_mounts
from skep.domain.messages.session import Assignment
from skep.domain.spec.service import DOCKER
from skep.domain.spec.storage import SHARED, Mount, MountKind
from skep.domain.volumes import STORAGE_ATTRIBUTE
from skep.worker.engine.docker.core.anonymous import anonymous_targets, name_volumes, with_volumes

NETWORK_MOUNT = "/mnt/nfs"
IMAGE_WITH_VOLUME = "postgres:17"
"""The only image that declares a `VOLUME`, at `DATA`."""
DATA = "/data"
_MOUNT_TABLE = f"30 1 0:40 / {NETWORK_MOUNT} rw - nfs4 server:/export rw"


@dataclass(eq=False)
class Directory:
    """The files of a volume or host path. `machine` is empty for shared storage. `generations` has
    one number for each write."""

    machine: str
    name: str
    generations: set[int] = field(default_factory=set)

    def __str__(self) -> str:
        return f"{self.name} on {self.machine or 'shared storage'}"


@dataclass(frozen=True)
class Mounted:
    """A directory mounted in a task. `source` is its name in the spec, or empty if anonymous."""

    source: str
    mount: Mount
    directory: Directory


@dataclass
class _Container:
    assignment: Assignment
    anonymous: Pairs
    has_started: bool = False


class MachineVolumes:
    """One machine's volumes and host paths. `shared` is the same for all machines.

    `notes` holds the node attributes that the agent reports about them.
    """

    def __init__(self, machine: str, shared: dict[str, Directory]) -> None:
        self.machine = machine
        self.notes: Pairs = ()
        self.local: dict[str, Directory] = {}
        self._shared = shared
        self._has_network_mount = False
        self._containers: dict[TaskId, _Container] = {}

    def connect_storage(self, *, network_mount: bool = True) -> None:
        """Make `driver: shared` usable, and mount NFS at `NETWORK_MOUNT`. Without `network_mount`,
        that path is an ordinary directory of this machine."""
        self._has_network_mount = network_mount
        mounts = ((MOUNTS_ATTRIBUTE, describe_mounts(_MOUNT_TABLE)),) if network_mount else ()
        self.notes = (*mounts, (STORAGE_ATTRIBUTE + SHARED, "ready"))

    def create_container(self, assignment: Assignment) -> None:
        """Name a task's anonymous volumes as the Docker engine does. Idempotent."""
        task, run = assignment.task, assignment.spec.task.run
        declared = (DATA,) if run.image == IMAGE_WITH_VOLUME else ()
        is_container = assignment.spec.task.engine == DOCKER
        targets = anonymous_targets(run.mounts, declared) if is_container else []
        generated = pairs((at, _generate_name(task.id, at)) for at in targets)
        anonymous = name_volumes(task, targets) if task.retains_volumes else generated
        existing = self._containers.get(task.id)
        if existing is None or not existing.has_started:
            self._containers[task.id] = _Container(assignment, anonymous)

    def start_container(self, task_id: TaskId) -> None:
        """Record that a task's anonymous volumes may hold data from now on."""
        self._containers[task_id].has_started = True

    def remove_container(self, task_id: TaskId, retained_volumes: tuple[str, ...]) -> None:
        """Remove a container and its engine-named volumes, unless they are retained or in use."""
        container = self._containers.pop(task_id, None)
        if container is None or container.assignment.task.retains_volumes:
            return
        used = {name for other in self._containers.values() for _, name in other.anonymous}
        for name in {name for _, name in container.anonymous} - used - set(retained_volumes):
            self.delete(name)

    def delete(self, name: str) -> None:
        """Delete a local volume, if it exists."""
        self.local.pop(name, None)

    def list_anonymous(self, task_id: TaskId) -> Pairs:
        """Return what the engine reports as a task's anonymous volumes, as (target, name)."""
        container = self._containers.get(task_id)
        return container.anonymous if container is not None else ()

    def list_mounts(self, task_id: TaskId) -> list[Mounted]:
        """Return the directories of a prepared task. Missing ones are created empty."""
        container = self._containers[task_id]
        anonymous, slot = dict(container.anonymous), str(container.assignment.task.slot)
        mounted = []
        for mount in with_volumes(container.assignment.spec.task.run.mounts, container.anonymous):
            if mount.kind in (MountKind.VOLUME, MountKind.BIND) and mount.source:
                name = mount.source.replace("{{.Task.Slot}}", slot)
                source = "" if mount.target in anonymous else name
                mounted.append(Mounted(source, mount, self._open(mount, name)))
        return mounted

    def _open(self, mount: Mount, name: str) -> Directory:
        if mount.kind is MountKind.BIND:
            is_shared = self._has_network_mount and name.startswith(f"{NETWORK_MOUNT}/")
        else:
            is_shared = mount.driver == SHARED or ("type", "nfs") in mount.driver_options
        if is_shared:
            return self._shared.setdefault(name, Directory("", name))
        return self.local.setdefault(name, Directory(self.machine, name))


def _generate_name(task_id: TaskId, target: str) -> str:
    return hashlib.sha256(f"{task_id}:{target}".encode()).hexdigest()
