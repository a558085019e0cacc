"""Copies an image's files into an empty volume that others may write to at the same time.

The copy runs confined to the volume, like a restore. It is made in a staging directory of this
node, which is renamed to READY when it is complete. Any node that finds READY moves its entries
into place before it starts a task. So nothing is overwritten, and no task sees part of a copy."""

from __future__ import annotations

import os
import posixpath
from collections.abc import Collection

from skep.domain.messages.execution import VolumeAction, VolumeJob
from skep.errors import Retryable
from skep.runtime.env import Env
from skep.worker.adapters.volumes import CONFINING, FileWork, start_work
from skep.worker.engine.adapters.work import Work
from skep.worker.engine.process.adapters.programs import Program
from skep.worker.storage.core.driver import MountSource
from skep.worker.storage.core.entering import enter_command

CHECK_DEADLINE_S = 120.0
COPY_DEADLINE_S = 900.0
STAGING_PREFIX = ".skep-populating-"
READY = f"{STAGING_PREFIX}ready"

# The arguments are the type, options and device of the volume, and the directory to copy. That is
# opened first, since it may be below /mnt.
_MOUNTING = """
set -e
if [ -n "$4" ]; then exec 8<"$4"; fi
mount -i -t "$1" -o "$2" -- "$3" /mnt
cd /mnt
"""
_COPYING = f"""
set -e
ready={READY}
is_empty() {{
  [ ! -d "$ready" ] &&
    [ -z "$(find . -mindepth 1 -maxdepth 1 ! -name '{STAGING_PREFIX}*' -print -quit)" ]
}}
# A step may fail because another node has finished first, and has removed this node's copy.
fail_if_empty() {{ if is_empty; then exit 1; fi; }}
exec 9<.
# This only saves work: not every file system has locks, and any task can hold this one.
flock -w 60 9 2>&1 || true
rm -rf "$staging"
trap 'rm -rf "$staging"' EXIT
if is_empty; then
  cp -a /source "$staging" && find "$staging" -type f,d -exec sync {{}} + || fail_if_empty
fi
if is_empty; then
  chown --reference=/source .
  chmod --reference=/source .
  mv -T "$staging" "$ready" || fail_if_empty
fi
if [ -d "$ready" ]; then
  # Entered once, since another writer may replace it with a link. An entry stays behind if such a
  # writer has created it meanwhile.
  (
    cd -P "$ready" && [ "$(pwd -P)" = "/mnt/$ready" ] &&
      find . -mindepth 1 -maxdepth 1 -exec mv -n -t /mnt {{}} +
  ) || true
  find "$ready" -mindepth 1 -maxdepth 1 -printf '%f\\0' | xargs -0r stat --printf= --
fi
# A node that is still copying removes the rest of its own.
rm -rf {STAGING_PREFIX}* || true
"""


class ConfinedFiller:
    """Implements `skep.worker.engine.docker.adapters.populate.Filler`. Needs root."""

    def __init__(self, env: Env, node_id: str, launcher: str) -> None:
        self._env = env
        self._staging = STAGING_PREFIX + node_id
        self._launcher = launcher
        self._work = Work(env, "volume-filler", 4)

    async def has_files(self, name: str, volume: MountSource, subpath: str) -> bool:
        if "bind" in volume.options.split(",") and not subpath:
            try:
                return _is_populated(await self._work.in_thread(_list_some, volume.device))
            except OSError:
                return False
        script = _mount_script(subpath) + "ls -AU | head -n 100"
        output, why = await self._run(name, (script, "sh", *_arguments(volume)), CHECK_DEADLINE_S)
        return not why and _is_populated(output.splitlines())

    async def fill(self, name: str, volume: MountSource, subpath: str, directory: str) -> str:
        copying = f"staging={self._staging}{_COPYING}"
        words = (_mount_script(subpath) + CONFINING, copying, *_arguments(volume), directory)
        return (await self._run(name, words, COPY_DEADLINE_S))[1]

    async def _run(self, name: str, words: tuple[str, ...], deadline_s: float) -> tuple[str, str]:
        """Run a script in its own mount namespace. Returns its output, and why it failed or ""."""
        argv = ("unshare", "--mount", "--propagation", "private", "--", "sh", "-c", *words)
        # This action has no input, and is killed when it is closed.
        job = VolumeJob(name=name, action=VolumeAction.MEASURE)
        starting = start_work(self._env, self._work, self._launcher, job, Program(argv=argv))
        try:
            running = await self._work.begin(f"volumes/{name}/fill", starting)
        except OSError as error:
            raise Retryable(f"volume {name} can't be populated: {error}") from error
        try:
            return await self._env.clock.within(deadline_s, _read_result(running))
        except TimeoutError:
            raise Retryable(f"volume {name} was not populated within {deadline_s:g} s") from None
        finally:
            await running.close()


def _arguments(volume: MountSource) -> tuple[str, str, str]:
    return volume.type, volume.options, volume.device


def _mount_script(subpath: str) -> str:
    below = posixpath.normpath(subpath)
    # A subpath that is missing or leads through a link is not populated.
    return _MOUNTING + ("" if below == "." else f"{enter_command('/mnt', below)} || exit 0\n")


def _list_some(directory: str) -> list[str]:
    with os.scandir(directory) as entries:
        return [entry.name for _, entry in zip(range(100), entries, strict=False)]


def _is_populated(names: Collection[str]) -> bool:
    return bool(names) and not any(name.startswith(STAGING_PREFIX) for name in names)


async def _read_result(running: FileWork) -> tuple[str, str]:
    output = b""
    while (part := await running.receive()).data:
        output += part.data
    return output.decode(errors="replace"), part.problem
