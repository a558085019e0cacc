"""Checks for errors that the engine would otherwise report only when the container starts.

They run for a task that is waiting to replace another, so that the old task keeps serving if the
new one cannot start. For other tasks they would only add latency.
"""

from __future__ import annotations

import base64
import json
import posixpath
from typing import Any

from skep.domain.rows.problems import ProblemCode
from skep.domain.spec.storage import Mount, MountKind
from skep.errors import Rejected
from skep.worker.engine.core.causes import TaskRejected, build_cause
from skep.worker.engine.docker.adapters.api import DockerApi
from skep.worker.engine.docker.core.create import ContainerInputs
from skep.worker.engine.docker.core.errors import NOT_FOUND, ApiError, translate_error
from skep.worker.engine.docker.core.mounts import has_mount_in_volume
from skep.worker.engine.docker.core.paths import ApiPath

# The engine's default for images that do not set PATH.
DEFAULT_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_STAT_HEADER = "X-Docker-Container-Path-Stat"
# Go's file mode bits for directories and symbolic links.
_DIRECTORY_BIT = 1 << 31
_LINK_BIT = 1 << 27
_EXECUTABLE_BITS = 0o111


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


async def check_start(api: DockerApi, container_id: str) -> None:
    """Verify that a container's executable exists and that its mounts work.

    Other problems are only detected when the container starts.

    Raises:
        Rejected: The executable is missing or not executable, or a mount fails.
        Retryable: The engine does not respond.
    """
    details = await api.inspect(container_id)
    if details is None or not details["Path"]:
        return
    exists = False
    for path in _candidate_paths(details):
        try:
            mode = await _get_file_mode(api, container_id, path)
        except ApiError as error:
            failure = translate_error(error, "failed to start container")
            if isinstance(failure, Rejected):
                raise failure from error
            return
        if mode is not None and mode & 0o111 and not mode & _DIRECTORY_BIT:
            return
        exists |= mode is not None
    program = details["Path"]
    if exists:
        raise TaskRejected(
            f'"{program}" in the image is not executable (exit code 126)',
            build_cause(ProblemCode.NO_IMAGE_EXECUTABLE),
        )
    raise TaskRejected(
        f'executable "{program}" not found in the image (exit code 127)',
        build_cause(ProblemCode.NO_IMAGE_EXECUTABLE),
    )


def _candidate_paths(details: dict[str, Any]) -> list[str]:
    """Return the paths to search for a container's executable."""
    program, config = details["Path"], details["Config"]
    working_dir = config.get("WorkingDir") or "/"
    if "/" in program:
        return [posixpath.join(working_dir, program)]
    env = dict(entry.partition("=")[::2] for entry in config.get("Env") or ())
    return [
        posixpath.join(working_dir, entry, program)
        for entry in (env.get("PATH") or DEFAULT_PATH).split(":")
    ]


async def _get_file_mode(
    api: DockerApi, container_id: str, path: str, *, follow_symlinks: bool = True
) -> int | None:
    """Return the mode of a file in a container, or None if it does not exist.

    Docker sets up all of the container's mounts to serve this request. Raises ApiError or Retryable
    on failure.
    """
    api_path = ApiPath("containers", container_id, "archive")
    try:
        async with api.stream(api_path, "HEAD", path=path) as response:
            stat = json.loads(base64.b64decode(response.headers[_STAT_HEADER]))
    except (ApiError, ValueError):
        # A HEAD response has no error message, so repeat the request as a GET.
        try:
            await api.read(api_path, path=path)
        except ApiError as error:
            if error.status == NOT_FOUND:
                return None
            raise
        return _EXECUTABLE_BITS
    mode = int(stat["mode"])
    if mode & _LINK_BIT and follow_symlinks:
        # Engines report the final target of a symlink chain. Podman also reports a target for other
        # files (findings/podman-link-target.sh).
        return await _get_file_mode(api, container_id, stat["linkTarget"], follow_symlinks=False)
    return mode
