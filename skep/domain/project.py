"""Paths in a stack's project directory, and the names that are derived from them.

A project path is normalized and relative, such as "data/logs" or ".". It starts with ".." only if
it is elsewhere in the Git checkout, or belongs to an included project. See
`skep.domain.spec.storage.ProjectMount`.
"""

from __future__ import annotations

import hashlib
import posixpath
import re
from collections.abc import Iterator
from urllib.parse import quote, unquote

from skep.domain.base import Pairs, lookup
from skep.domain.spec.storage import Mount, MountKind, content_of

PATHS_LIMIT = 256
"""Maximum number of distinct project paths that a stack mounts."""

PROJECT_ATTRIBUTE = "project-mounts"
"""`UNPRIVILEGED` if the agent does not run as root and cannot seed volumes. Otherwise absent."""

UNPRIVILEGED = "unprivileged"


def contains(ancestor: str, path: str) -> bool:
    """Return whether a project path is equal to or below another.

    The paths below ".." exclude the project directory, which is mounted separately.
    """
    if ancestor != "." and not f"{path}/".startswith(f"{ancestor}/"):
        return False
    return not f"{below(ancestor, path)}/".startswith("../")


def toward_project(path: str) -> str:
    """Return "." for "..", ".." for "../..", and so on. Return "" for any other path."""
    return (posixpath.dirname(path) or ".") if posixpath.basename(path) == ".." else ""


def lineage(path: str) -> Iterator[str]:
    """Yield a project path and then its ancestors, from the nearest to the farthest."""
    yield path
    while path != "." and posixpath.basename(path) != "..":
        # Unlike `dirname`, this also ends for an absolute path in a request that is invalid.
        path = path.rpartition("/")[0] or "."
        yield path


def below(ancestor: str, path: str) -> str:
    """Return the rest of a project path after one of its ancestors, or "" if they are equal."""
    if ancestor == path:
        return ""
    return path if ancestor == "." else path[len(ancestor) + 1 :]


def display(path: str) -> str:
    """Return a project path as it is written in a stack file, such as "./data"."""
    return path if path == "." or f"{path}/".startswith("../") else f"./{path}"


def display_below(path: str, name: str) -> str:
    """Return the `display` of a file, given its project mount and its path relative to that."""
    return display(posixpath.normpath(posixpath.join(path, name)))


def volume_name(stack: str, path: str) -> str:
    """Return the name of the volume for a project path, such as "shop_data-3a6eb079"."""
    stem = re.sub("[^A-Za-z0-9]+", "-", path)[-32:].strip("-") or "project"
    return f"{stack}_{stem}-{_hash(path)}"


def display_volume(name: str, path: str) -> str:
    """Return what users call a volume, given the project path that it holds, if any.

    For "shop_data-3a6eb079" and "data", that is "shop:./data". Spaces and other special characters
    are percent-encoded, so that the result can be pasted into a command.
    """
    if not path or (stack := name.removesuffix(volume_name("", path))) == name:
        return name
    return stack + ":" + re.sub(r"[^\w./@+-]", lambda match: quote(match[0]), display(path))


def parse_volume(ref: str) -> str:
    """Return the name for a result of `display_volume`. Any other reference is unchanged."""
    stack, _, path = ref.partition(":")
    is_relative = path.startswith(".") and "/" not in stack
    return volume_name(stack, posixpath.normpath(unquote(path))) if is_relative else ref


def is_in_own_volume(mount: Mount) -> bool:
    """Return whether a mount uses its project path's volume. A restore may substitute another."""
    return mount.project is not None and mount.source.endswith(volume_name("", mount.project.root))


def part_name(stack: str, path: str, number: int) -> str:
    """Return the name of the secret for one part of a project path's content."""
    return f"{part_prefix(stack)}{_hash(path)}.{number}"


def part_prefix(stack: str) -> str:
    """Return the prefix of a stack's `part_name`s. A long stack name is truncated."""
    return f"{stack[:36]}_mount-"


def is_part_name(name: str) -> bool:
    """Return whether a secret's name has the form of a `part_name`."""
    return part_prefix("") in name and name.rpartition(".")[2].isdecimal()


def needs_seeding(mount: Mount) -> bool:
    """Return whether the agent must write to the directory of a project mount's volume."""
    has_content = mount.project is not None and bool(content_of((mount,)) or mount.subpath)
    return mount.kind is MountKind.VOLUME and has_content


def can_seed_volumes(attributes: Pairs) -> bool:
    """Return whether the agent with these node attributes can seed volumes."""
    return lookup(attributes, PROJECT_ATTRIBUTE) != UNPRIVILEGED


def can_provide(attributes: Pairs, mount: Mount) -> bool:
    """Return whether the agent with these node attributes supports a mount's project settings."""
    return not needs_seeding(mount) or can_seed_volumes(attributes)


def _hash(path: str) -> str:
    return hashlib.sha256(path.encode()).hexdigest()[:8]
