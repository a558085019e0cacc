"""Provides a container's mounts from its stack's project directory.

Read-only copies are unpacked on a tmpfs. Volumes are seeded before their first use. The engine
gets both as bind mounts, because it does not know the volumes that are protected from prunes.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import io
import os
import stat
import tarfile
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from skep.domain import bundles
from skep.domain.base import TaskId, replace
from skep.domain.messages.session import Assignment, FileDependency
from skep.domain.project import display, needs_seeding
from skep.domain.shipping import Content, find_shipment, join, merge_layers
from skep.domain.spec.service import RunSpec
from skep.domain.spec.storage import LOCAL, Mount, MountKind, ProjectMount, content_of
from skep.domain.storage import normalize_path
from skep.errors import Rejected, Retryable
from skep.worker.engine.adapters.work import BackgroundWork
from skep.worker.engine.docker.adapters import shipped, trees
from skep.worker.engine.docker.adapters.api import DockerApi
from skep.worker.engine.docker.adapters.files import ContainerFiles
from skep.worker.engine.docker.adapters.preflight import PROGRAM
from skep.worker.engine.docker.adapters.tasks import DockerEngineConfig
from skep.worker.engine.docker.adapters.volumes import DockerVolumes
from skep.worker.engine.docker.core import project as rules
from skep.worker.engine.docker.core.create import ContainerInputs, task_labels
from skep.worker.engine.docker.core.errors import ApiError, translate_error
from skep.worker.engine.docker.core.paths import ApiPath
from skep.worker.engine.docker.core.records import PREFLIGHT_SUFFIX, ContainerRecord

_PASSWD = "/etc/passwd"
_PASSWD_LIMIT_BYTES = 1024 * 1024
# Errors that are caused by the content, so a retry on this node would fail again.
_PERMANENT = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.ENAMETOOLONG)


@dataclass(frozen=True)
class ProjectMounter:
    """Converts project mounts to mounts that the engine supports."""

    api: DockerApi
    volumes: DockerVolumes
    files: ContainerFiles
    work: BackgroundWork
    config: DockerEngineConfig

    async def provide(self, creation: ContainerInputs, record: ContainerRecord) -> RunSpec:
        """Prepare a container's project mounts, and return its spec with their final sources.

        Raises:
            Rejected: A mount cannot be provided on this node.
            Retryable: Content has not been received yet, or the disk or the engine failed.
        """
        run, task_id = creation.run, creation.assignment.task.id
        # Any service can mount the volume of a relative mount by its name.
        is_named = any(mount.kind is MountKind.VOLUME and mount.source for mount in run.mounts)
        protected = await self.volumes.list_protected() if is_named else {}
        if not any(_is_provided(mount) or mount.source in protected for mount in run.mounts):
            return run
        targets = await self.work.in_thread(_list_targets, creation)
        uid: int | None = None
        mounts = []
        for number, mount in enumerate(run.mounts):
            data = protected.get(mount.source) if mount.kind is MountKind.VOLUME else None
            if data is None and not _is_provided(mount):
                mounts.append(mount)
                continue
            with _translate_errors(mount):
                if mount.kind is MountKind.TMPFS:
                    entries = await self.work.in_thread(self._list_entries, mount)
                    if uid is None and os.geteuid() == 0 and any(e.is_private for e in entries):
                        uid = await self._find_uid(creation, record)
                    entries = await self.work.in_thread(rules.as_read_only, entries, uid)
                    copy = (creation.assignment, number, mount, targets, entries)
                    mounts.append(await self.work.in_thread(self._copy, *copy))
                    continue
                if data is None and self.config.filler is None and not needs_seeding(mount):
                    mounts.append(mount)
                    continue
                data = data or await self._ensure_volume(mount)
                if mount.project is not None:
                    if uid is None and not mount.is_read_only:
                        uid = await self._find_uid(creation, record)
                    entry = (creation.assignment, mount, data, targets, uid or 0)
                    await self.work.in_thread(self._enter, *entry)
                # A pin follows a volume that is protected only after the previous task has exited.
                if mount.subpath or await self.volumes.can_protect(data):
                    mounts.append(await self.work.in_thread(self._pin, mount, data, task_id))
                else:
                    mounts.append(_bind(mount, str(data)) if mount.source in protected else mount)
        return replace(run, mounts=tuple(mounts))

    def _list_entries(self, mount: Mount) -> list[bundles.Entry]:
        assert mount.project is not None
        files = self.config.dependencies.files
        if mount.kind is MountKind.VOLUME:
            return list_entries(mount.project, files)
        return _unpack(mount.project, files, mount.project.content) or [rules.DIRECTORY]

    def _copy(
        self,
        assignment: Assignment,
        number: int,
        mount: Mount,
        targets: Mapping[str, bool],
        entries: list[bundles.Entry],
    ) -> Mount:
        path = self.files.ensure_project_directory(assignment.task.id) / str(number)
        trees.write_tree(path, entries)
        _create_mount_points(path, "", mount, targets)
        return _bind(mount, str(path))

    async def _ensure_volume(self, mount: Mount) -> Path:
        """Create a volume if it does not exist, and return its data directory."""
        volume = await self.api.post(ApiPath("volumes", "create"), {"Name": mount.source})
        if volume["Driver"] != LOCAL or (volume.get("Options") or {}).get("device"):
            raise Rejected(
                f"volume {mount.source} exists on this node with a driver or device that Skep did "
                "not set; remove it from the engine"
            )
        data = Path(volume["Mountpoint"])
        if self.config.filler is None or not await self.work.in_thread(data.is_dir):
            raise Rejected(
                f"volume {mount.source} cannot be seeded, because that requires an agent that "
                "runs as root on the engine's host; use a named volume"
            )
        return data

    def _list_claims(self, mount: Mount, data: Path, uid: int) -> list[bundles.Entry]:
        base = mount.subpath.encode()
        seed = [replace(entry, path=join(base, entry.path)) for entry in self._list_entries(mount)]
        if mount.subpath or not seed:
            # The directories that the agent creates inherit from the volume's.
            root = data.stat()
            owner = root.st_uid - trees.read_offset(data) if mount.subpath else 0
            seed.insert(0, replace(rules.DIRECTORY, mode=root.st_mode, uid=owner))
        return rules.list_claims(seed, trees.list_created(data), mount.subpath, uid)

    def _enter(
        self,
        assignment: Assignment,
        mount: Mount,
        data: Path,
        targets: Mapping[str, bool],
        uid: int,
    ) -> None:
        """Seed a volume or one of its subpaths, and prepare it for a container."""
        assert mount.project is not None
        subpath = mount.subpath
        shipment = find_shipment(assignment.shipments, mount)
        # The run that loads a dump has no content, which says nothing about the volume's files.
        if shipment is not None or content_of((mount,)):
            at_ns, is_file = 0 if shipment is None else shipment.at_ns, mount.project.is_file
            entries = functools.partial(self._list_entries, mount)
            shipped.seed(data, subpath, entries, at_ns, is_file=is_file)
            if files := [at for at, is_file in rules.list_mount_points(mount, targets) if is_file]:
                shipped.record_mount_points(data, subpath, files)
        if subpath and not mount.project.is_file:
            trees.record_created(data, subpath)
            with trees.open_subpath(data, subpath, create=True):
                pass
        if uid and not mount.is_read_only:
            trees.claim(data, subpath, uid, lambda: self._list_claims(mount, data, uid))
        _create_mount_points(data, subpath, mount, targets)

    def _pin(self, mount: Mount, data: Path, task_id: TaskId) -> Mount:
        """Return a bind mount of a subpath that no rename or symbolic link can redirect."""
        assert self.config.storage is not None
        key = name_pin(mount.source, mount.subpath)
        with trees.open_subpath(data, mount.subpath, create=False) as path:
            return _bind(mount, self.config.storage.pin_path(key, path, task_id))

    async def _find_uid(self, creation: ContainerInputs, record: ContainerRecord) -> int:
        """Return the ID of the container's user.

        A name is looked up in a container that never runs. It is named like a preflight container,
        so if it is left behind, it is removed along with the task.
        """
        user = (creation.run.user or creation.image.user).partition(":")[0]
        if user in ("", "root"):
            return 0
        if (uid := rules.parse_uid(user)) is not None:
            return uid
        name = record.name + PREFLIGHT_SUFFIX
        body = {
            "Image": creation.image.reference,
            "Labels": task_labels(creation, record),
            "Entrypoint": [PROGRAM],
            "HostConfig": {"NetworkMode": "none"},
        }
        await self.api.remove(name)
        container_id = await self.api.create(name, body)
        try:
            path = ApiPath("containers", container_id, "archive")
            archive = await self.api.read_limited(path, _PASSWD, _PASSWD_LIMIT_BYTES, path=_PASSWD)
        except ApiError:
            # The engine reports the unknown user when the container starts.
            return 0
        finally:
            with contextlib.suppress(ApiError):
                await self.api.remove(container_id)
        return rules.find_uid(user, _read_first_file(archive))


def name_pin(volume: str, subpath: str) -> str:
    """Return the key under which tasks pin a part of a volume."""
    return f"{volume}/{subpath}"


def list_entries(project: ProjectMount, files: Mapping[str, FileDependency]) -> list[bundles.Entry]:
    """Return the entries of a mount in a volume, given the node's secrets by ID.

    Raises:
        Rejected: The content is corrupt.
        Retryable: The content has not been received yet.
    """
    entries = merge_layers(project, functools.partial(_unpack, project, files))
    if entries and not entries[0].path and stat.S_ISDIR(entries[0].mode) == project.is_file:
        raise Rejected(f"the content of {display(project.path)} is of the wrong type")
    return rules.as_seed(entries)


def _unpack(
    project: ProjectMount, files: Mapping[str, FileDependency], content: Content
) -> list[bundles.Entry]:
    parts = [files.get(use.id) for use in content]
    if None in parts:
        raise Retryable(f"{display(project.path)} has not been received yet")
    return bundles.unpack(b"".join(part.data for part in parts if part)) if parts else []


def _is_provided(mount: Mount) -> bool:
    return mount.project is not None and mount.kind is not MountKind.BIND


def _bind(mount: Mount, source: str) -> Mount:
    is_read_only = mount.is_read_only
    return Mount(kind=MountKind.BIND, source=source, target=mount.target, is_read_only=is_read_only)


def _list_targets(creation: ContainerInputs) -> dict[str, bool]:
    """Map the targets of all of a container's mounts to whether they are files."""
    targets = dict.fromkeys(map(normalize_path, creation.image.volumes), False)
    for mount in creation.run.mounts:
        is_file = mount.project is not None and mount.project.is_file
        if mount.kind is MountKind.BIND:
            is_file = os.path.exists(mount.source) and not os.path.isdir(mount.source)
        targets[normalize_path(mount.target)] = is_file
    return targets | {normalize_path(file.target): True for file in creation.files}


def _create_mount_points(
    root: Path, subpath: str, mount: Mount, targets: Mapping[str, bool]
) -> None:
    for path, is_file in rules.list_mount_points(mount, targets) if mount.is_read_only else ():
        # The engine resolves other links inside the container, and reports any problem.
        with (
            contextlib.suppress(OSError),
            trees.open_subpath(root, os.path.join(subpath, path), create_file=is_file),
        ):
            pass


def _read_first_file(archive: bytes) -> bytes:
    with (
        contextlib.suppress(tarfile.TarError),
        tarfile.open(mode="r:", fileobj=io.BytesIO(archive)) as tar,
    ):
        member = tar.next()
        if member is not None and member.isreg() and (file := tar.extractfile(member)):
            return file.read(_PASSWD_LIMIT_BYTES)
    return b""


@contextlib.contextmanager
def _translate_errors(mount: Mount) -> Iterator[None]:
    project = mount.project
    what = f"failed to mount {display(project.path) if project else mount.source}"
    try:
        yield
    except ApiError as error:
        raise translate_error(error, what) from error
    except OSError as error:
        reason = f"{what}: {error.strerror}"
        if error.errno == errno.ENOENT and project and project.is_file and project.root:
            reason = f"{what}: the file is not in its volume; create it locally, and deploy again"
        raise (Rejected if error.errno in _PERMANENT else Retryable)(reason) from error
