"""Populates an empty volume from an image while other nodes may be writing to it.

As with a restore, the copy process can write only to the volume. Files are copied into a per-node
staging directory, which is renamed to READY once complete. Any node that finds READY moves its
entries into place before starting a task. As a result, nothing is overwritten and no task sees a
partial copy.
"""

from __future__ import annotations

import os
import posixpath
from collections.abc import Collection
from pathlib import Path

from skep.domain.tasktext import Text
from skep.errors import Retryable
from skep.runtime.confinement.grant import DATA, SOURCE, Grant, confine
from skep.runtime.env import Env
from skep.runtime.space import NoSpace, SpaceGuard
from skep.worker.engine.adapters.generator_execution import Outputs
from skep.worker.engine.adapters.sizes import directory_bytes
from skep.worker.engine.adapters.work import BackgroundWork
from skep.worker.storage.core.driver import MountSource
from skep.worker.storage.core.entering import enter_command
from skep.worker.volumes.adapters.processes import Processes

CHECK_DEADLINE_S = 120.0
COPY_DEADLINE_S = 900.0
STAGING_PREFIX = ".skep-populating-"
READY = f"{STAGING_PREFIX}ready"

# Arguments: the volume's type, options and device, and the directory to copy. The directory is
# opened first because it may be under /mnt.
_MOUNT_SCRIPT = """
set -e
if [ -n "$4" ]; then exec 8<"$4"; fi
mount -i -t "$1" -o "$2" -- "$3" /mnt
cd /mnt
"""
_COPY_SCRIPT = f"""
set -e
ready={READY}
is_empty() {{
  [ ! -d "$ready" ] &&
    [ -z "$(find . -mindepth 1 -maxdepth 1 ! -name '{STAGING_PREFIX}*' -print -quit)" ]
}}
# A step can fail because another node finished first and removed this node's copy.
fail_if_empty() {{ if is_empty; then exit 1; fi; }}
exec 9<.
# The lock is only an optimization: some file systems have no locks, and any task can hold it.
flock -w 60 9 2>&1 || true
rm -rf "$staging"
trap 'rm -rf "$staging"' EXIT
if is_empty; then
  cp -a {SOURCE} "$staging" && find "$staging" -type f,d -exec sync {{}} + || fail_if_empty
fi
if is_empty; then
  chown --reference={SOURCE} .
  chmod --reference={SOURCE} .
  mv -T "$staging" "$ready" || fail_if_empty
fi
if [ -d "$ready" ]; then
  # Change into it only once, because another writer may replace it with a symlink. Entries that
  # another writer has already created are not overwritten.
  (
    cd -P "$ready" && [ "$(pwd -P)" = "{DATA}/$ready" ] &&
      find . -mindepth 1 -maxdepth 1 -exec mv -n -t {DATA} {{}} +
  ) || true
  find "$ready" -mindepth 1 -maxdepth 1 -printf '%f\\0' | xargs -0r stat --printf= --
fi
# A node that is still copying cleans up the rest of its staging directory itself.
rm -rf {STAGING_PREFIX}* || true
"""


class ConfinedFiller:
    """Implementation of `skep.worker.engine.docker.adapters.populate.Filler`. Requires root."""

    def __init__(self, env: Env, node_id: str, launcher: str) -> None:
        self._env = env
        self._staging = STAGING_PREFIX + node_id
        self._processes = Processes(env, launcher)
        self._work = BackgroundWork(env, "volume-filler", 4)

    async def has_files(self, name: str, volume: MountSource, subpath: str) -> bool:
        if "bind" in volume.options.split(",") and not subpath:
            try:
                return _is_populated(await self._work.in_thread(_list_first_entries, volume.device))
            except OSError:
                return False
        script = _mount_script(subpath) + "ls -AU | head -n 100"
        output, error = await self._run(name, (script, "sh", *_arguments(volume)), CHECK_DEADLINE_S)
        return not error and _is_populated(output.splitlines())

    async def fill(self, name: str, volume: MountSource, subpath: str, directory: str) -> Text:
        copy_script = f"staging={self._staging}{_COPY_SCRIPT}"
        tool = confine(Grant(writes_volume=True, source="/proc/self/fd/8"), "sh", "-c", copy_script)
        script = _mount_script(subpath) + 'shift 4\nexec "$@"'
        args = (script, "sh", *_arguments(volume), directory, *tool)
        if "bind" in volume.options.split(","):
            guard = SpaceGuard(volume.device)
            try:
                if size_bytes := await self._work.in_thread(directory_bytes, Path(directory)):
                    await self._work.in_thread(guard.check, size_bytes)
            except NoSpace as error:
                return str(error)
            except OSError:
                pass  # Mounting the volume reports the cause.
        return (await self._run(name, args, COPY_DEADLINE_S))[1]

    async def _run(self, name: str, args: tuple[str, ...], deadline_s: float) -> tuple[str, Text]:
        """Run a script in a new mount namespace, and return its output and error message.

        The error message is "" on success.
        """
        argv = ("unshare", "--mount", "--propagation", "private", "--", "sh", "-c", *args)
        try:
            return await self._env.clock.within(
                deadline_s, _read_result(self._processes.run(name, argv))
            )
        except TimeoutError:
            raise Retryable(
                f"timed out after {deadline_s:g} s while populating volume {name}"
            ) from None
        except OSError as error:
            raise Retryable(f"cannot populate volume {name}: {error}") from error


def _arguments(volume: MountSource) -> tuple[str, str, str]:
    return volume.type, volume.options, volume.device


def _mount_script(subpath: str) -> str:
    normalized = posixpath.normpath(subpath)
    # A subpath that is missing or contains a symlink is not populated.
    return _MOUNT_SCRIPT + (
        "" if normalized == "." else f"{enter_command('/mnt', normalized)} || exit 0\n"
    )


def _list_first_entries(directory: str) -> list[str]:
    with os.scandir(directory) as entries:
        return [entry.name for _, entry in zip(range(100), entries, strict=False)]


def _is_populated(names: Collection[str]) -> bool:
    return bool(names) and not any(name.startswith(STAGING_PREFIX) for name in names)


async def _read_result(outputs: Outputs) -> tuple[str, Text]:
    parts = [part async for part in outputs]
    return b"".join(part.data for part in parts).decode(errors="replace"), parts[-1].problem
