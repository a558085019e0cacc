"""Collects the paths in the project directory or its Git checkout that services mount.

The parser only describes these paths. Managers decide what each of them becomes; see
`skep.domain.spec.storage.ProjectMount`.
"""

from __future__ import annotations

import posixpath
from collections.abc import Callable, Iterable, Iterator, Sequence, Set
from typing import NamedTuple

from skep.domain.base import replace
from skep.domain.checks.project import is_project_path
from skep.domain.project import PATHS_LIMIT, below, contains, toward_project
from skep.domain.spec.service import RunSpec
from skep.domain.spec.storage import LocalPath, LocalPathState, Mount, ProjectMount
from skep.domain.storage import normalize_path
from skep.stackfile import nodes
from skep.stackfile.reader import Cursor
from skep.stackfile.warnings import StackWarning


class ScanRequest(NamedTuple):
    """A project path to inspect and pack."""

    path: str
    """The path relative to the stack's project directory."""
    source: str
    """The absolute path."""
    directory: str
    """The checkout or project directory that `source` must be in after resolving links."""
    excluded: Set[str] = frozenset()
    """Paths relative to `source` that no task would see."""


Scanner = Callable[[ScanRequest], LocalPath]


def scan_nothing(request: ScanRequest) -> LocalPath:
    """Report a path as unknown. By default, a stack file cannot read other files."""
    return LocalPath(path=request.path, state=LocalPathState.UNKNOWN)


class ProjectPaths:
    """The project paths that a stack's services mount."""

    def __init__(self, checkout: str = "") -> None:
        self._checkout = checkout
        self._paths: dict[str, tuple[ScanRequest, Cursor]] = {}

    def add(self, cursor: Cursor, mount: Mount, written: str) -> Mount:
        """Return a bind mount with its project path, given its source as written in the file.

        The mount is unchanged if it is a host path.
        """
        if written.startswith("/") and not _is_pwd_relative(cursor.node):
            return mount
        # An included file may have a separate project directory, with its own `.git` to omit.
        main, source = cursor.source.directory, mount.source
        own = cursor.directory if source == cursor.directory != main else ""
        directories = (d for d in (own, self._checkout, main, cursor.directory) if d and main)
        directory = next((d for d in directories if contains(".", _relative(source, d))), "")
        path = _relative(source, main) if directory else ""
        if written.startswith("~") or "{{" in source or not is_project_path(path):
            text = (
                f"{source} is not shipped to the nodes, so it refers to that path on the node that "
                "runs the task; to ship it, use a relative path inside the project directory or, "
                "except in a preview, its Git checkout"
            )
            error = (
                f"{written} is not a fixed path in the repository, and the nodes have no checkout; "
                "mount a path in the repository, or an absolute path on the node"
            )
            cursor.source.warn(StackWarning(text, cursor.location(), git_error=error))
            return mount
        self._paths.setdefault(path, (ScanRequest(path, source, directory), cursor))
        return replace(mount, project=ProjectMount(path=path))

    def split_ancestors(self, mounts: Sequence[Mount]) -> Iterator[Mount]:
        """Yield a service's mounts, with the project directory as a separate mount inside `..`.

        Project paths do not include the project directory's name, so managers could not otherwise
        tell that `..` contains `./data`, and would give the two mounts separate data.
        """
        targets = {normalize_path(mount.target) for mount in mounts}
        for mount in mounts:
            yield mount
            if mount.project is None:
                continue
            path, target = mount.project.path, normalize_path(mount.target)
            request, cursor = self._paths[path]
            while child := toward_project(path):
                source = posixpath.normpath(posixpath.join(cursor.source.directory, child))
                path, target = child, posixpath.join(target, posixpath.basename(source))
                if target in targets:
                    break
                self._paths.setdefault(path, (request._replace(path=path, source=source), cursor))
                project = ProjectMount(path=path, is_implied=True)
                yield replace(mount, source=source, target=target, project=project)

    def scan(self, runs: Iterable[RunSpec], scanner: Scanner) -> tuple[LocalPath, ...]:
        """Inspect the paths that these specs mount, and return them sorted."""
        uses: dict[str, list[tuple[RunSpec, Mount]]] = {}
        for run in runs:
            for mount in run.mounts:
                if mount.project is not None:
                    uses.setdefault(mount.project.path, []).append((run, mount))
        if len(uses) > PATHS_LIMIT:
            self._paths[max(uses)][1].add_deploy_error(
                f"the stack mounts {len(uses)} relative paths, but the limit is {PATHS_LIMIT}; "
                "mount their parent directories instead"
            )
            return ()
        writable = {path for path in uses if any(not m.is_read_only for _, m in uses[path])}
        paths = []
        for path in sorted(uses):
            request, cursor = self._paths[path]
            nested = {below(path, item) for item in uses if item != path and contains(path, item)}
            hidden = set.intersection(*(set(_list_hidden(*use)) for use in uses[path]))
            if path in writable:
                # The volume also provides the nested paths to the services that mount them.
                excluded = {item for item in hidden if not _overlaps_any(item, nested)}
            else:
                excluded = hidden | {below(path, item) for item in writable if contains(path, item)}
            paths.append(local := scanner(request._replace(excluded=excluded)))
            if local.state is LocalPathState.OUTSIDE:
                cursor.warn(
                    f"{request.source} leads out of {request.directory} and is not shipped to "
                    "the nodes; to ship it, replace the link with its content"
                )
        return tuple(paths)


def _is_pwd_relative(node: nodes.Node) -> bool:
    """Return whether the source of a mount, in either syntax, was written as `$PWD/...`."""
    if isinstance(node, nodes.Mapping):
        return any(key.text == "source" and _is_pwd_relative(value) for key, value in node.entries)
    return isinstance(node, nodes.Scalar) and node.is_pwd_relative


def _relative(path: str, directory: str) -> str:
    return posixpath.relpath(f"/{path.lstrip('/')}", f"/{directory.lstrip('/')}")


def _overlaps_any(path: str, others: Iterable[str]) -> bool:
    return any(contains(path, other) or contains(other, path) for other in others)


def _list_hidden(run: RunSpec, mount: Mount) -> Iterator[str]:
    """Yield the paths inside a mount that other mounts cover, such as "node_modules"."""
    prefix = f"{normalize_path(mount.target)}/"
    for other in run.mounts:
        if (target := normalize_path(other.target)).startswith(prefix):
            yield target.removeprefix(prefix)
