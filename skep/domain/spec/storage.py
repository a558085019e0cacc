"""Mounts, volumes, configs and secrets."""

from __future__ import annotations

import enum
from collections.abc import Iterable

from skep.domain.base import Pairs, Struct, redacted_repr, replace
from skep.domain.confidential import Confidential

SHARED = "shared"
"""The driver for shared volumes, which are accessible from all nodes."""

LOCAL = "local"
"""Docker's built-in volume driver, which is also the default."""

BIND = "bind"
"""The driver of `Volume` rows that record where a bind mount's data is. Their name is the host
path. Skep never deletes their files."""

BACKUP_LABEL = "skep.backup."
"""Prefix of the service labels ending in "before" and "after". They hold a command to run in one of
the service's tasks before or after one of its volumes is backed up.
"""

CONFIG_LIMIT_BYTES = 1000 * 1024
SECRET_LIMIT_BYTES = 500 * 1024
# As in Swarm: readable by every user in the container, and writable by none.
FILE_MODE = 0o444


class MountKind(enum.Enum):
    """The type of a mount: an engine volume, a host path, a tmpfs or an image."""

    VOLUME = "volume"
    BIND = "bind"
    TMPFS = "tmpfs"
    IMAGE = "image"


class Mount(Struct, frozen=True, kw_only=True):
    """A mount at `target` in each of a service's tasks."""

    kind: MountKind
    target: str
    source: str = ""
    """A volume name or host path, which may contain templates such as `{{.Task.Slot}}`. A volume
    without a name is anonymous (see `skep.domain.storage`).
    """
    is_read_only: bool = False
    is_movable: bool = False
    """Allow the slot to move to another node. By default, a node-local volume or writable bind
    mount pins it to its node.
    """
    propagation: str = ""
    creates_host_path: bool = False
    is_no_copy: bool = False
    subpath: str = ""
    driver: str = ""
    """The driver used to create the volume."""
    driver_options: Confidential[Pairs] = ()
    """The options used to create the volume. For tmpfs, Linux mount options such as exec or uid."""
    labels: Pairs = ()
    """The labels used to create the volume."""
    size_bytes: int | None = None
    mode: int | None = None
    image_subpath: str = ""
    project: ProjectMount | None = None
    """Set if the stack file mounts a path in its project directory, such as `./data`."""

    @property
    def identity(self) -> tuple[MountKind, str, str, Pairs]:
        """What makes this the same mount in another version of the spec.

        It includes all options, so that a hidden password cannot be sent to a different server.
        """
        return self.kind, self.source, self.target, self.driver_options


class FileReference(Struct, frozen=True, kw_only=True):
    """A config or secret that a service's tasks use."""

    name: str
    """Name of the config or secret."""
    id: str = ""
    """The ID of the config or secret. Managers set it when the spec is written, so that a later
    object with the same name does not affect the service.
    """
    target: str = ""
    """The file's path, which defaults to `name`. A relative path is under /run/secrets for a
    secret, and under / for a config.
    """
    uid: str = "0"
    gid: str = "0"
    mode: int = FILE_MODE
    is_mounted: bool = True
    """False for a secret that environment variables refer to, as `{{secret "TARGET"}}`. Managers
    add and remove these references to match the variables; see `skep.domain.secret_variables`.
    """


class ProjectMount(Struct, frozen=True, kw_only=True):
    """The origin of a mount in a stack's project directory.

    Clients send such a mount as a bind mount of the path on their machine, and describe the path in
    `StackSpec.local_paths`. The manager stores it as one of these kinds:

    - TMPFS: a read-only copy of `content`, which is held in the node's memory.
    - VOLUME: a volume that Skep manages, to which releases ship files; see `skep.domain.shipping`.
    - BIND: the path itself, used in place on a node.
    """

    path: str
    """The normalized path relative to the project directory, such as "data" or "."."""
    root: str = ""
    """For a volume, the path that it was created for: `path` or one of its ancestors."""
    is_file: bool = False
    content: tuple[FileReference, ...] = ()
    """The secrets that hold the consecutive parts of a bundle (see `skep.domain.bundles`). For a
    volume, see `skep.domain.shipping`.
    """
    is_implied: bool = False
    """Whether Skep added this mount, because `path` is stored separately from an ancestor
    that the service mounts.
    """
    tracked_content: tuple[FileReference, ...] = ()
    """For a volume, the bundle of the files that Git tracks, if those in `content` are outdated."""
    rewrites: int = 0
    """Incremented to replace the tasks when a deploy writes files that the spec already has."""
    is_unseeded: bool = False
    """Whether the first deploy had no `content` for the volume, so a rollback knows all files."""


class LocalPathState(enum.Enum):
    """What a client found at a path in the project directory."""

    MISSING = "missing"
    EMPTY = "empty"
    """An empty directory."""
    CONTENT = "content"
    """A file, or a directory that is not empty."""
    OUTSIDE = "outside"
    """A symbolic link that leads out of the project directory and checkout. Nothing was read."""
    UNKNOWN = "unknown"
    """The client has no project directory, and the path was not uploaded."""


class TrackedFiles(Struct, frozen=True, kw_only=True):
    """The part of a `LocalPath` that Git tracks. The fields have the same meaning."""

    digest: Confidential[bytes] = b""
    expanded_bytes: int = 0
    problem: str = ""
    parts: tuple[str, ...] = ()
    bundle: Confidential[bytes] = b""

    def __repr__(self) -> str:
        """Return the representation with the content redacted, so that it is safe to log."""
        return redacted_repr(replace(self, digest=b""), "bundle")


class LocalPath(Struct, frozen=True, kw_only=True):
    """A mounted path in the project directory, as the deploying client sees it."""

    path: str
    """As in `ProjectMount`."""
    state: LocalPathState
    is_file: bool = False
    digest: Confidential[bytes] = b""
    """Identifies the content (see `skep.domain.bundles`). Managers never store it in a spec."""
    seed_digest: Confidential[bytes] = b""
    """Identifies the owners and permissions of the content, which `digest` omits."""
    expanded_bytes: int = 0
    """The space that the content takes on a node. It counts only in a plan, before the upload."""
    problem: str = ""
    """Why the content cannot be shipped. This is an error only if the content is needed."""
    parts: tuple[str, ...] = ()
    """The names of the secrets to which the client has uploaded the bundle."""
    bundle: Confidential[bytes] = b""
    """The content. Clients remove it from requests, and upload it only if a plan asks for it."""
    identity: Confidential[str] = ""
    """Set for a path with content, so that a node that has the same file can use it in place. See
    `skep.runtime.fileidentity`.
    """
    tracked: TrackedFiles | None = None
    """Set if the project is in Git."""
    manifest: Confidential[bytes] = b""
    """Lists the files (see `skep.domain.shipping`). With a `problem`, only the tracked files."""
    private_digest: Confidential[bytes] = b""
    """The part of `seed_digest` that also applies to a read-only copy."""
    has_git_failed: bool = False
    """Whether `tracked` is unset although the path is in a checkout."""
    is_wal_database: bool = False
    """Whether the path is a SQLite database in WAL mode."""

    def without_bundles(self) -> LocalPath:
        """Return the path without its bundles, which can be large, and have digests already."""
        tracked = None if self.tracked is None else replace(self.tracked, bundle=b"")
        return replace(self, bundle=b"", tracked=tracked)

    def __repr__(self) -> str:
        """Return the representation with the content redacted, so that it is safe to log."""
        return redacted_repr(
            replace(self, digest=b"", seed_digest=b"", manifest=b"", private_digest=b""), "bundle"
        )


def content_of(mounts: Iterable[Mount]) -> tuple[FileReference, ...]:
    """Return the distinct secrets that hold the content of these mounts."""
    projects = (mount.project for mount in mounts if mount.project)
    uses = (use for project in projects for use in (*project.content, *project.tracked_content))
    return tuple(dict.fromkeys(uses))


class ConfigSpec(Struct, frozen=True, kw_only=True):
    """A config: immutable data that users who can change its stack may read."""

    name: str
    data: Confidential[bytes] = b""
    labels: Pairs = ()
    is_template: bool = False
    """Whether the data is a template that is expanded for each task."""


class SecretSpec(Struct, frozen=True, kw_only=True):
    """A secret: immutable data that the API never returns."""

    name: str
    data: Confidential[bytes] = b""
    labels: Pairs = ()
    is_template: bool = False
    """Whether the data is a template that is expanded for each task."""

    def __repr__(self) -> str:
        """Return the representation with the data redacted, so that it is safe to log."""
        return redacted_repr(self, "data")
