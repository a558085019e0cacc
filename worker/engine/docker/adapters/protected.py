"""Stores the volumes of relative mounts where no prune command can delete them.

The engine creates such a volume, which gives it the right owner and security label. A single rename
then moves its directory, with its marker and its records, from `volumes/NAME` to
`volumes/.skep-projects/NAME`. From then on, that directory takes precedence over anything that the
engine has under the name, and containers get it as a bind mount.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from skep.errors import Retryable
from skep.runtime.diskwork import sync_directory
from skep.runtime.env import Env
from skep.worker.engine.adapters.work import BackgroundWork
from skep.worker.engine.docker.adapters import trees
from skep.worker.engine.docker.adapters.api import VERSION_DEADLINE_S, DockerApi
from skep.worker.engine.docker.core.capabilities import EngineCapabilities
from skep.worker.engine.docker.core.errors import ApiError
from skep.worker.engine.docker.core.membership import parse_mounts
from skep.worker.storage.adapters.directories import delete

T = TypeVar("T")

DIRECTORY = ".skep-projects"
"""This is not a valid name for a volume, so no task can mount it."""
_DATA = "_data"
# When dockerd starts, it takes every directory in `volumes` for a volume. It refuses to remove one
# whose data resolves to a path outside `volumes`, and could not delete this file if it tried.
# See findings/docker-prunes-foreign-directory.sh.
_GUARD_TARGET = "/proc/version"
_DEADLINE_S = 10.0
# One thread may be deleting a large volume.
_THREADS = 2


class ProtectedVolumes:
    """The protected volumes of one engine. There are none unless the agent `is_root`.

    Methods raise Retryable if the engine or the disk fails.
    """

    def __init__(self, env: Env, api: DockerApi, *, is_root: bool) -> None:
        self._env = env
        self._api = api
        self._is_root = is_root
        self._work = BackgroundWork(env, "protected-volumes", _THREADS)
        self._root: tuple[EngineCapabilities, Path] | None = None

    async def list(self) -> dict[str, Path]:
        """Return the data directory of each volume, by name. A restore may be replacing it."""
        return await self._run(_list) if self._is_root else {}

    async def can_add(self, data: Path) -> bool:
        """Return whether the engine's volume with this data directory can be renamed."""
        return self._is_root and await self._run(lambda root: _can_rename(root, data))

    async def add(self, data: Path) -> None:
        """Durably protect a volume for which `can_add` is true. Existing mounts stay valid."""
        await self._run(lambda root: _rename(root, data.parent))

    async def ensure(self, data: Path) -> None:
        """Make a volume new and empty if its data directory has been deleted or moved away."""
        await self._run(lambda _: _ensure(data))

    async def is_vacated(self, name: str) -> bool:
        """Return whether a volume is protected, and the engine has no files under its name."""
        return self._is_root and await self._run(
            lambda root: (root / name).exists() and not root.with_name(name).exists()
        )

    async def delete(self, data: Path) -> None:
        """Delete a volume. Its marker goes last, so that a retry recognizes it. Raises OSError."""
        for directory in (data, data.parent):
            await self._work.in_thread(delete, directory)

    async def locate_root(self) -> Path:
        """Return the directory of all protected volumes. It may change when the engine restarts."""
        capabilities = await self._api.get_capabilities()
        if self._root is None or self._root[0] is not capabilities:
            try:
                if capabilities.storage_info is None:
                    volumes = Path((await self._api.info())["DockerRootDir"], "volumes")
                else:
                    path = capabilities.storage_info
                    info = await self._api.get(path, deadline_s=VERSION_DEADLINE_S)
                    volumes = Path(info["store"]["volumePath"])
            except ApiError as error:
                raise Retryable(f"failed to get Docker engine info: {error}") from error
            self._root = capabilities, volumes / DIRECTORY
        return self._root[1]

    async def close(self) -> None:
        """Stop the threads."""
        await self._work.close(0)

    async def _run(self, work: Callable[[Path], T]) -> T:
        root = await self.locate_root()
        try:
            return await self._env.clock.within(_DEADLINE_S, self._work.in_thread(work, root))
        except OSError as error:
            raise Retryable(f"cannot access {root}: {error.strerror or 'timed out'}") from error


def _list(root: Path) -> dict[str, Path]:
    try:
        return {name: root / name / _DATA for name in os.listdir(root) if name != _DATA}
    except FileNotFoundError:
        return {}


def _ensure(data: Path) -> None:
    if not os.path.lexists(data):
        trees.record_restored(data, ())  # The records describe the files that are gone.
        root_id = trees.read_offset(data)
        data.mkdir()
        data.chmod(0o755)
        os.chown(data, root_id, root_id)
        sync_directory(data.parent)


def _can_rename(root: Path, data: Path) -> bool:
    # Links and mounts are the administrator's, and would still refer to the old path after a boot.
    volume = root.parent.resolve() / data.parent.name
    if not data.is_dir() or data.resolve() != volume / _DATA:
        return False
    mounts = parse_mounts(os.fsdecode(Path("/proc/self/mountinfo").read_bytes()))
    return not any(f"{mount.point}/".startswith(f"{volume}/") for mount in mounts)


def _rename(root: Path, volume: Path) -> None:
    root.mkdir(exist_ok=True)
    # With `userns-remap`, a container's root user must be able to pass through.
    root.chmod(0o711)
    with contextlib.suppress(FileExistsError):
        (root / _DATA).symlink_to(_GUARD_TARGET)
    sync_directory(root)
    sync_directory(root.parent)
    volume.rename(root / volume.name)
    sync_directory(root)
    sync_directory(root.parent)
