"""The directories that tasks mount, on local disks and on shared storage.

This is the ground truth for `tests.sim.checkers.data`. It resolves mounts as Docker and the kernel
do, independently of Skep's storage model.
"""

from __future__ import annotations

import hashlib
import itertools
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field, replace

from skep.domain.base import Pairs, TaskId, pairs
from skep.domain.filesystems import MOUNTS_ATTRIBUTE, describe_mounts
from skep.domain.messages.session import Assignment
from skep.domain.spec.service import DOCKER
from skep.domain.spec.storage import SHARED, Mount, MountKind
from skep.domain.volumes import STORAGE_ATTRIBUTE
from skep.worker.engine.docker.core.anonymous import anonymous_targets, name_volumes, with_volumes
from skep.worker.storage.core.copies import Boot, Marker
from tests.sim.cluster.project_files import SimProjectFiles

NETWORK_MOUNT = "/mnt/nfs"
IMAGE_WITH_VOLUME = "postgres:17"
"""The only image that declares a `VOLUME`, at `DATA`."""
DATA = "/data"
DATA_ROOT = "/var/lib/docker"
_MOUNT_TABLE = f"30 1 0:40 / {NETWORK_MOUNT} rw - nfs4 server:/export rw"


@dataclass(eq=False)
class Directory:
    """The files of a volume or host path. `machine` is empty for shared storage. `generations` has
    one number for each write. `engine` is empty for the machine's Docker engine, or its only one.
    """

    machine: str
    name: str
    generations: set[int] = field(default_factory=set)
    engine: str = ""
    foreign_user: str = ""
    """A running container that mounts the volume, and that Skep has not started."""
    marker: Marker | None = None
    """What the agent has stored next to the directory."""
    birth: int = 0
    is_mount_point: bool = False
    """Whether it only stands in for the directory on a disk that is not mounted."""
    is_protected: bool = False
    """Whether the agent has taken the volume away from its engine."""
    project: SimProjectFiles = field(default_factory=SimProjectFiles)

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
    mounts: list[Mounted] | None = None
    """Set when the container starts. A process keeps its directories, whatever replaces them."""


class MachineVolumes:
    """One machine's volumes and host paths. `shared` is the same for all machines.

    `notes` holds the node attributes that the agent reports about them.
    """

    def __init__(self, machine: str, shared: dict[str, Directory]) -> None:
        self.machine = machine
        self.notes: Pairs = ()
        self.local: dict[str, Directory] = {}
        self.on_deletion: Callable[[Directory], None] = lambda _: None
        self.data_root = DATA_ROOT
        self.boot = Boot(id="first", disk="first")
        self.is_disk_mounted = True
        self._former_roots: dict[str, dict[str, Directory]] = {}
        self._unmounted: dict[str, Directory] = {}
        self._births = itertools.count(1)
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
        if existing is None or existing.mounts is None:
            self._containers[task.id] = _Container(assignment, anonymous)
            self.list_mounts(task.id)

    def start_container(self, task_id: TaskId) -> None:
        """Mount a task's directories."""
        self._containers[task_id].mounts = self.list_mounts(task_id)

    def remove_container(self, task_id: TaskId, retained_volumes: tuple[str, ...]) -> None:
        """Remove a container and its engine-named volumes, unless they are retained or in use."""
        container = self._containers.pop(task_id, None)
        if container is None or container.assignment.task.retains_volumes:
            return
        used = {name for other in self._containers.values() for _, name in other.anonymous}
        for name in {name for _, name in container.anonymous} - used - set(retained_volumes):
            self.delete(name)

    def delete(self, name: str) -> None:
        """Delete a local volume for Skep, if it exists."""
        if (directory := self.local.pop(name, None)) is not None:
            self.on_deletion(directory)

    def list_anonymous(self, task_id: TaskId) -> Pairs:
        """Return what the engine reports as a task's anonymous volumes, as (target, name)."""
        container = self._containers.get(task_id)
        return container.anonymous if container is not None else ()

    def list_mounts(self, task_id: TaskId) -> list[Mounted]:
        """Return the directories of a prepared task. Missing ones are created empty."""
        container = self._containers[task_id]
        if container.mounts is not None:
            return container.mounts
        engine = container.assignment.spec.task.engine
        anonymous, slot = dict(container.anonymous), str(container.assignment.task.slot)
        mounted = []
        for mount in with_volumes(container.assignment.spec.task.run.mounts, container.anonymous):
            if mount.kind in (MountKind.VOLUME, MountKind.BIND) and mount.source:
                name = mount.source.replace("{{.Task.Slot}}", slot)
                source = "" if mount.target in anonymous else name
                mounted.append(Mounted(source, mount, self.open(mount, name, engine)))
        return mounted

    def has_files(self, name: str) -> bool:
        """Return whether a volume or host path has been written to, as seen from this machine."""
        directory = self.local.get(name) or self._shared.get(name)
        return directory is not None and bool(directory.generations)

    def list_directories(self) -> Iterator[Directory]:
        """Yield all directories on the machine's disks, including those that are not in use."""
        for directories in (self.local, self._unmounted, *self._former_roots.values()):
            yield from directories.values()

    def open(self, mount: Mount, name: str, engine: str) -> Directory:
        """Return the directory that a mount refers to. A missing one is created empty."""
        if mount.kind is MountKind.BIND:
            is_shared = self._has_network_mount and name.startswith(f"{NETWORK_MOUNT}/")
        else:
            is_shared = mount.driver == SHARED or ("type", "nfs") in mount.driver_options
        if is_shared:
            return self._shared.setdefault(name, Directory("", name))
        return self.local.setdefault(name, Directory(self.machine, name, engine=engine))

    def locate(self, name: str, engine: str) -> str:
        """Return the path at which an engine looks for a volume or host path."""
        root = self.data_root if engine == DOCKER else "/var/lib/skep-agent"
        return name if name.startswith("/") else f"{root}/volumes/{name}"

    def find_at(self, name: str, engine: str, path: str) -> Directory | None:
        """Return a volume's files at a path, which may be in a former data root."""
        if path == self.locate(name, engine):
            return self.local.get(name)
        return self._former_roots.get(path.rpartition("/volumes/")[0], {}).get(name)

    def stamp(self, directory: Directory) -> str:
        """Return a value that no other directory of this machine has had, like its birth time."""
        directory.birth = directory.birth or next(self._births)
        return str(directory.birth)

    # ----------------------------------------------------------------- events from outside Skep

    def create_volume(
        self, name: str, generations: Iterable[int] = (), *, engine: str = ""
    ) -> Directory:
        """Create a volume or host path with these writes, in place of any that has its name."""
        self.local[name] = Directory(self.machine, name, set(generations), engine)
        return self.local[name]

    def recreate(self, name: str) -> Directory:
        """Delete a volume or host path, and create an empty one with the same name."""
        return self.create_volume(name, engine=self.local[name].engine)

    def prune(self, running: Iterable[TaskId]) -> list[str]:
        """Delete the Docker volumes that no running task mounts, and return their names."""
        used = {mounted.directory.name for id_ in running for mounted in self.list_mounts(id_)}
        unused = [
            name
            for name, directory in self._list_docker_volumes().items()
            if name not in used and not (directory.foreign_user or directory.is_protected)
        ]
        for name in unused:
            del self.local[name]
        return unused

    def unmount_disk(self) -> None:
        """Hide all volumes, and leave an empty mount point at each host path."""
        self._unmounted, self.is_disk_mounted = dict(self.local), False
        self.local.clear()
        for name in (name for name in self._unmounted if name.startswith("/")):
            self.create_volume(name).is_mount_point = True

    def remount_disk(self) -> None:
        """Undo `unmount_disk`, which hides whatever has been created under the same names."""
        self.local.update(self._unmounted)
        self._unmounted, self.is_disk_mounted = {}, True

    def copy_disk(self) -> None:
        """Copy all files of the stopped machine to a new disk, from which it boots next."""
        self.boot = Boot(id=f"after {self.boot.id}", disk=f"copy of {self.boot.disk}")
        for directory in self.local.values():
            directory.birth = 0

    def move_data_root(self, path: str = "/mnt/large/docker") -> None:
        """Copy Docker's data root, and use the copy. Running tasks keep their directories."""
        self._former_roots[path] = {
            name: replace(directory, generations=set(directory.generations), birth=0)
            for name, directory in self._list_docker_volumes().items()
        }
        self.use_data_root(path)

    def use_data_root(self, path: str = DATA_ROOT) -> None:
        """Point Docker at a data root without copying anything."""
        current = self._former_roots[self.data_root] = self._list_docker_volumes()
        for name in current:
            del self.local[name]
        self.data_root = path
        self.local.update(self._former_roots.pop(path, {}))

    def _list_docker_volumes(self) -> dict[str, Directory]:
        return {
            name: directory
            for name, directory in self.local.items()
            if directory.engine in ("", DOCKER) and not name.startswith("/")
        }


def _generate_name(task_id: TaskId, target: str) -> str:
    return hashlib.sha256(f"{task_id}:{target}".encode()).hexdigest()
