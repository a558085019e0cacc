"""Validation of mounts from a stack's project directory."""

from __future__ import annotations

import posixpath
from collections.abc import Sequence

from skep.domain.bundles import DEPTH_LIMIT, PARTS_LIMIT
from skep.domain.project import PATHS_LIMIT, contains, display
from skep.domain.rows.shipments import FileChoices
from skep.domain.shipping import (
    CHOICE_LENGTH_LIMIT,
    CHOICES_LIMIT,
    LAYERED_PARTS_LIMIT,
    MANIFEST_LIMIT_BYTES,
    is_relative,
    list_layers,
)
from skep.domain.spec.storage import LOCAL, LocalPath, Mount, MountKind, ProjectMount
from skep.errors import invalid_field

_PATH_LIMIT = 1024
_PROBLEM_LIMIT = 2048


def is_project_path(path: str) -> bool:
    """Return whether a path is relative, normalized, and free of templates."""
    if len(path) > _PATH_LIMIT or path.count("/") >= DEPTH_LIMIT or not path.isprintable():
        return False
    return path == posixpath.normpath(path) and not path.startswith("/") and "{{" not in path


def check_local_paths(paths: Sequence[LocalPath], field: str) -> None:
    """Validate the `local_paths` of a stack. Raise Rejected if one is invalid."""
    if len(paths) > PATHS_LIMIT:
        raise invalid_field(
            field, f"too many relative mounts: {len(paths)} paths, the limit is {PATHS_LIMIT}"
        )
    for index, local in enumerate(paths):
        if not is_project_path(local.path):
            raise invalid_field(f"{field}[{index}].path", "must be a normalized relative path")
        if len(local.manifest) > MANIFEST_LIMIT_BYTES:
            raise invalid_field(f"{field}[{index}].manifest", "lists too many files")
        for files in (local,) if local.tracked is None else (local, local.tracked):
            if len(files.parts) > PARTS_LIMIT:
                raise invalid_field(f"{field}[{index}].parts", f"the limit is {PARTS_LIMIT} parts")
            if len(files.problem) > _PROBLEM_LIMIT or not files.problem.isprintable():
                raise invalid_field(f"{field}[{index}].problem", "must be one short line of text")


def check_choices(choices: FileChoices) -> None:
    """Validate the `choices` of a request. Raise Rejected if they are invalid."""
    paths = (*choices.use_local, *choices.use_node)
    if len(paths) > CHOICES_LIMIT:
        raise invalid_field("choices", f"the limit is {CHOICES_LIMIT} paths; name their directory")
    for path in paths:
        if not is_project_path(path) or len(path) > CHOICE_LENGTH_LIMIT:
            raise invalid_field("choices", "paths must be relative to the project directory")
        if path in choices.use_local and path in choices.use_node:
            raise invalid_field("choices", f"both sides are chosen for {display(path)}")


def check_project_mounts(mounts: Sequence[Mount], field: str) -> None:
    """Validate the `project` of each mount. Raise Rejected if one is invalid."""
    for index, mount in enumerate(mounts):
        if mount.project is not None and (problem := _find_problem(mount, mount.project)):
            raise invalid_field(f"{field}[{index}].project", problem)


def _find_problem(mount: Mount, project: ProjectMount) -> str:
    if not is_project_path(project.path):
        return "the path must be normalized and relative"
    limit = LAYERED_PARTS_LIMIT if mount.kind is MountKind.VOLUME else PARTS_LIMIT
    if len(project.content) > limit or len(project.tracked_content) > PARTS_LIMIT:
        return f"the content is limited to {limit} parts"
    scopes = {part.target for part in project.content} - {""}
    if mount.kind is not MountKind.VOLUME and (project.tracked_content or scopes):
        return "only a volume can have several bundles"
    if not all(is_relative(scope.encode()) and is_project_path(scope) for scope in scopes):
        return "the scope of a bundle must be normalized and relative"
    if any(len(parts) > PARTS_LIMIT for _, parts in list_layers(project.content)):
        return f"a bundle is limited to {PARTS_LIMIT} parts"
    match mount.kind:
        case MountKind.BIND if not project.content:
            return ""
        case MountKind.TMPFS if mount.is_read_only:
            return ""
        case MountKind.VOLUME if mount.driver in ("", LOCAL) and not mount.driver_options:
            is_named = bool(mount.source) and "{{" not in mount.source + mount.subpath
            if is_named and is_project_path(project.root) and contains(project.root, project.path):
                return ""
    return "does not match the mount's other settings; deploy the stack from its files"
