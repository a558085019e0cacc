"""The project files that a volume should have; see `skep.domain.shipping`."""

from __future__ import annotations

from skep.domain.base import Struct


class FileChoices(Struct, frozen=True, kw_only=True):
    """Which version wins where local files and a node's files differ.

    A path stands for everything below it, and the longest path takes precedence. In a request,
    paths are relative to the project directory. Elsewhere, they are relative to a mount, and "" is
    the mount itself.
    """

    use_local: tuple[str, ...] = ()
    """Deploy these paths, even if they have changed on the node. In a Git checkout, untracked files
    are copied only for a path at or below which Git tracks nothing.
    """
    use_node: tuple[str, ...] = ()
    """Leave these paths as they are on the node."""


NO_CHOICES = FileChoices()

ALL_FILES = ("",)
"""The `Shipment.scopes` of a release that consists of all files of its mount."""


class Shipment(Struct, frozen=True, kw_only=True):
    """The version of a project path that was last deployed to a volume, or rolled back to.

    Only tasks whose mount has this version write it, so a task of another release never undoes it.
    """

    volume: str
    subpath: str = ""
    version: str = ""
    """See `skep.domain.shipping.compute_version`."""
    at_ns: int = 0
    """Orders the shipments to a volume. A node writes each of them once."""
    scopes: tuple[str, ...] = ()
    """`ALL_FILES` for a project outside Git. Otherwise, the release has only the tracked files."""
    choices: FileChoices = FileChoices()
    retained_id: str = ""
    """The `RetainedCopy` for the data that it overwrites. Without one, nothing is overwritten."""
    is_rollback: bool = False
    """Whether the node skips conflicting files. Otherwise, a conflict fails the task."""
    is_manual: bool = False
    """For a rollback, whether a user waits for it. Skipping a file then fails the first task."""
    copied_paths: tuple[str, ...] = ()
    """The untracked paths below the mount that the user has chosen to copy to the node."""
