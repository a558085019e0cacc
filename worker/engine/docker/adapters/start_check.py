"""Verifies the command of a container that has been created, by reading its files.

This covers what a preflight container cannot: the executable, its format, and its interpreter.
"""

from __future__ import annotations

import base64
import io
import json
import posixpath
import tarfile
from collections.abc import Collection
from pathlib import PurePosixPath
from typing import Any

from skep.domain.rows.problems import ProblemCode
from skep.domain.spec.storage import Mount, MountKind
from skep.errors import Rejected
from skep.worker.engine.adapters.executables import CommandChecker, File
from skep.worker.engine.core.executables import HEAD_BYTES
from skep.worker.engine.docker.adapters.api import DockerApi
from skep.worker.engine.docker.core.create import ContainerInputs
from skep.worker.engine.docker.core.errors import NOT_FOUND, ApiError, translate_error
from skep.worker.engine.docker.core.mounts import has_mount_in_volume, is_below_any
from skep.worker.engine.docker.core.paths import ApiPath

# The engine's default for images that do not set PATH.
DEFAULT_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_STAT_HEADER = "X-Docker-Container-Path-Stat"
# Go's file mode bits for symbolic links, and for all files that are not regular.
_LINK_BIT = 1 << 27
_DIRECTORY_BIT = 1 << 31
_SPECIAL_BITS = _DIRECTORY_BIT | 0b111 << 24
# Enough for a file's headers in an archive, and for any ordinary /etc/passwd.
_ARCHIVE_BYTES = 64 * 1024
# The runtime provides these when the container starts.
_RUNTIME_PATHS = ("/proc", "/dev", "/sys")
_READ, _SEARCH = 0o4, 0o1


def can_check_start(creation: ContainerInputs, mounts: tuple[Mount, ...]) -> bool:
    """Return whether a container's volumes are safe to mount while the old task is using them."""
    # The volume's backing storage may be mounted elsewhere and may not be safe to share.
    if any(mount.driver_options for mount in mounts):
        return False
    # The check creates mount points, which the engine cannot do safely with concurrent writers.
    # Symlinks in an untrusted image can redirect any mount into a volume.
    if not creation.assignment.principal.is_admin:
        return not any(mount.kind is MountKind.VOLUME and mount.source for mount in mounts)
    targets = (*(file.target for file in creation.files), *creation.image.volumes)
    return not has_mount_in_volume(mounts, targets)


async def check_start(
    api: DockerApi,
    details: dict[str, Any],
    files_id: str,
    unknown: Collection[str] = (),
    *,
    has_init: bool = False,
) -> None:
    """Verify that a container's command can be executed, and that the mounts work.

    Args:
        api: The engine.
        details: The container, as the engine describes it.
        files_id: The container whose files to read. Docker sets up all of its mounts to do so.
        unknown: The paths under which the files may be different when the container starts.
        has_init: Whether an init process starts the command.

    Raises:
        Rejected: The command cannot be executed, or a mount fails.
        Retryable: The engine does not respond.
    """
    config = details["Config"]
    env = dict(entry.partition("=")[::2] for entry in config.get("Env") or ())
    host = details.get("HostConfig") or {}
    if not details["Path"]:
        return
    user = "" if host.get("GroupAdd") or host.get("CapAdd") else config.get("User") or ""
    checker = CommandChecker(
        inspect=_Files(api, files_id, (*unknown, *_RUNTIME_PATHS), user).inspect,
        search_path=env.get("PATH") or DEFAULT_PATH,
        working_dir=config.get("WorkingDir") or "/",
        place="in the image",
        code=ProblemCode.NO_IMAGE_EXECUTABLE,
        has_shell_fallback=has_init,
    )
    try:
        await checker.check(details["Path"])
    except ApiError as error:
        failure = translate_error(error, "failed to start container")
        if isinstance(failure, Rejected):
            raise failure from error


class _Files:
    """The files of a container, as `user` sees them. Methods raise ApiError or Retryable."""

    def __init__(self, api: DockerApi, container: str, unknown: Collection[str], user: str) -> None:
        self._api = api
        self._path = ApiPath("containers", container, "archive")
        self._unknown = unknown
        self._user = user

    async def inspect(self, path: str) -> File | None:
        """Return the file at a path, or None if there is none."""
        if is_below_any(path, self._unknown):
            return File()
        stat = await self._stat(path)
        if stat and int(stat["mode"]) & _LINK_BIT:
            # Engines report the final target of a symlink chain. Podman also reports a target for
            # other files (findings/podman-link-target.sh).
            path = stat["linkTarget"]
            stat = {} if is_below_any(path, self._unknown) else await self._stat(path)
        if stat is None:
            return File() if await self._may_lead_to_unknown(path) else None
        if not stat:
            return File()
        if int(stat["mode"]) & _SPECIAL_BITS or not int(stat["mode"]) & 0o111:
            return File(is_executable=False)
        if (entry := await self._read(path)) is None:
            return File()
        head = entry[1][:HEAD_BYTES]
        return File(head=head, is_readable=not head.startswith(b"#!") or await self._can_read(path))

    async def _may_lead_to_unknown(self, path: str) -> bool:
        """Return whether a directory in a path is a symlink that may lead to unknown files."""
        mounts = [target for target in self._unknown if target not in _RUNTIME_PATHS]
        for parent in PurePosixPath(path).parents[:-1] if mounts else ():
            stat = await self._stat(str(parent))
            if stat and int(stat["mode"]) & _LINK_BIT:
                rest = posixpath.relpath(path, parent)
                return is_below_any(posixpath.join(stat["linkTarget"], rest), mounts)
        return False

    async def _can_read(self, path: str) -> bool:
        """Return False if the user is certain to be denied access to a file."""
        if self._user.partition(":")[0] in ("", "0", "root"):
            return True
        parents = ((str(parent), _SEARCH) for parent in PurePosixPath(path).parents[:-1])
        for part, bit in ((path, _READ), *parents):
            stat = await self._stat(part)
            if not stat or int(stat["mode"]) & (bit | _LINK_BIT):
                continue
            entry, ids = await self._read(part), await self._find_ids()
            if entry is None or ids is None or any("acl" in key for key in entry[0].pax_headers):
                continue
            shift = 6 if entry[0].uid == ids[0] else 3 if entry[0].gid in ids[1] else 0
            if not entry[0].mode >> shift & bit:
                return False
        return True

    async def _find_ids(self) -> tuple[int, set[int]] | None:
        """Return the user's ID and all groups that it may have. None means root or unknown."""
        name, _, group = self._user.partition(":")
        users, groups = await self._read_table("/etc/passwd"), await self._read_table("/etc/group")
        entry = next((row for row in users if name in (row[0], row[2])), [name, "", name, "0"])
        names = (row[2] for row in groups if row[0] == group or entry[0] in row[3].split(","))
        gids = {int(text) for text in (entry[3], group, *names) if text.isdecimal()}
        return (int(entry[2]), gids) if entry[2].isdecimal() and int(entry[2]) else None

    async def _read_table(self, path: str) -> list[list[str]]:
        entry = await self._read(path) if await self._stat(path) else None
        lines = entry[1].decode("ascii", "replace").splitlines() if entry else []
        return [row for line in lines if len(row := line.split(":")) > 3]

    async def _read(self, path: str) -> tuple[tarfile.TarInfo, bytes] | None:
        """Return a file's metadata and the start of its content, or None if they are unreadable."""
        data = b""
        async with self._api.stream(self._path, path=path) as response:
            while chunk := await response.content.read(_ARCHIVE_BYTES - len(data)):
                data += chunk
        try:
            with tarfile.open(fileobj=io.BytesIO(data), mode="r:") as archive:
                entry = archive.next()
        except tarfile.TarError:
            return None
        if entry is None or not (entry.isreg() or entry.isdir()):
            return None
        return entry, data[entry.offset_data :][: entry.size]

    async def _stat(self, path: str) -> dict[str, Any] | None:
        """Return a file's status, None if it does not exist, or {} if it is unknown."""
        try:
            async with self._api.stream(self._path, "HEAD", path=path) as response:
                stat: dict[str, Any] = json.loads(base64.b64decode(response.headers[_STAT_HEADER]))
                return stat
        except (ApiError, ValueError):
            # A HEAD response has no error message, so repeat the request as a GET.
            try:
                async with self._api.stream(self._path, path=path):
                    return {}
            except ApiError as error:
                if error.status == NOT_FOUND:
                    return None
                raise
