"""Turns the flags of `skep run` that change a service's definition into an override file."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from skep import portability
from skep.cli.errors import Exit, Failure
from skep.client.adapters.stackfiles import Sources, load
from skep.errors import Rejected
from skep.stackfile.stack import Outline, read_outline


class Override(NamedTuple):
    """The result of `build_override`."""

    text: str = ""
    """The override file, or "" if there are no such flags."""
    local_paths: tuple[str, ...] = ()
    """The paths on this machine that the run must use in place."""
    targets: tuple[str, ...] = ()
    """The paths in the task at which -v mounts a volume or a path."""


def build_override(sources: Sources, name: str, lists: Mapping[str, Sequence[str]]) -> Override:
    """Return the override that adds to the lists of a service, such as "labels". Raises Failure.

    The entries of "volumes" are values of -v, with paths relative to the current directory.
    """
    service: dict[str, Any] = {key: values for key, values in lists.items() if values}
    if not service:
        return Override()
    try:
        outline = read_outline(*load(sources, lambda _: None, decrypt=False))
    except Rejected as error:
        raise Failure(str(error), Exit.USAGE) from None
    mounts = _Mounts(sources.directory, outline)
    if "volumes" in service:
        service["volumes"] = [mounts.convert(text) for text in lists["volumes"]]
    section = "jobs" if name in outline.jobs else "services"
    document = {section: {name: service}, "volumes": mounts.volumes}
    # The shell has already expanded the variables.
    text = json.dumps(document, ensure_ascii=False).replace("$", "$$")
    return Override(text, tuple(mounts.local_paths), tuple(mounts.targets))


class _Mounts:
    """Converts the values of -v to entries of a service's `volumes`.

    A path is always one of this machine, and never a node's path of the same name.
    """

    def __init__(self, directory: str, outline: Outline) -> None:
        self._directory, self._outline = directory, outline
        self.volumes: dict[str, object] = {}
        self.local_paths: list[str] = []
        self.targets: list[str] = []

    def convert(self, text: str) -> object:
        drive, tail = portability.split_drive(text)
        source, _, rest = tail.partition(":")
        source = drive + source
        target, _, flags = rest.partition(":")
        if not (source and target.startswith("/")):
            return text  # An anonymous volume, or an error that the parser reports.
        self.targets.append(target)
        if not (drive or source.startswith(("/", ".", "~"))):
            if source not in self._outline.volumes:
                self.volumes[source] = {"name": source}
            return text
        path, is_read_only = self._locate(source), "ro" in flags.split(",")
        sources = self._outline.project_sources
        is_mounted = any(map(path.is_relative_to, map(portability.to_native_path, sources)))
        if is_mounted or (is_read_only and path.is_relative_to(self._directory)):
            return f"./{os.path.relpath(path, self._directory)}:{rest}"
        self.local_paths.append(str(path))
        try:
            if not os.path.lexists(path):
                path.mkdir(parents=True)
        except OSError as error:
            raise Failure(f"cannot create {source}: {error.strerror}") from None
        return {
            "type": "bind",
            "source": portability.to_posix_path(str(path)),
            "target": target,
            "read_only": is_read_only,
            "bind": {"create_host_path": False},
            "x-movable": True,
        }

    def _locate(self, source: str) -> Path:
        """Return an absolute path. `$(pwd)` may reach the project through a symbolic link."""
        path = Path(os.path.abspath(os.path.expanduser(source)))
        for parent in (*reversed(path.parents), path):
            if os.path.realpath(parent) == os.path.realpath(self._directory):
                return self._directory / path.relative_to(parent)
        return path
