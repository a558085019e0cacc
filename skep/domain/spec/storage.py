"""Mounts, volumes, configs and secrets."""

from __future__ import annotations

import enum

from skep.domain.base import Pairs, Struct, shielded

SHARED = "shared"
"""The driver of volumes whose files are the same on all nodes."""

LOCAL = "local"
"""Docker's own driver, which is also meant where none is named."""

BIND = "bind"
"""The driver of `Volume` rows that record where a bind mount's data is. Their name is the host
path. Skep never deletes their files."""

BACKUP_LABEL = "skep.backup."
"""With "before" or "after" behind it, the label of a service that has the command to run in one of
its tasks before or after a volume of it is saved."""

CONFIG_LIMIT_BYTES = 1000 * 1024
SECRET_LIMIT_BYTES = 500 * 1024
# As in Swarm: every user in the container can read them, and none can write.
FILE_MODE = 0o444


class MountKind(enum.Enum):
    """The type of a mount: a volume of the engine, a folder or file of the node, memory, or an
    image."""

    VOLUME = "volume"
    BIND = "bind"
    TMPFS = "tmpfs"
    IMAGE = "image"


class Mount(Struct, frozen=True, kw_only=True):
    """A mount at `target` in each of a service's tasks.

    `source` is a volume's name or a path on the node, and may contain templates such as
    `{{.Task.Slot}}`. A volume without a name is anonymous (see `skep.domain.storage`). `driver`,
    `driver_options` and `labels` are used to create the volume; for memory, the options are those
    of Linux, such as exec or uid. A slot whose volume or writable bind mount is on a single node
    stays there, unless `is_movable`.
    """

    kind: MountKind
    target: str
    source: str = ""
    is_read_only: bool = False
    is_movable: bool = False
    propagation: str = ""
    creates_host_path: bool = False
    is_no_copy: bool = False
    subpath: str = ""
    driver: str = ""
    driver_options: Pairs = ()
    labels: Pairs = ()
    size_bytes: int | None = None
    mode: int | None = None
    image_subpath: str = ""


class FileReference(Struct, frozen=True, kw_only=True):
    """A config or a secret, given to a service's tasks as a file.

    `name` is the object's; managers fill in its `id` when the spec is written, so that another
    object that has the same name later changes nothing. `target` is a path; a relative one is under
    /run/secrets for a secret and / for a config, and "" is the `name`.
    """

    name: str
    id: str = ""
    target: str = ""
    uid: str = "0"
    gid: str = "0"
    mode: int = FILE_MODE


class ConfigSpec(Struct, frozen=True, kw_only=True):
    """A config: immutable bytes that all users may read. One that `is_template`
    is filled in for each task."""

    name: str
    data: bytes = b""
    labels: Pairs = ()
    is_template: bool = False


class SecretSpec(Struct, frozen=True, kw_only=True):
    """A secret: immutable bytes that are never shown. One that
    `is_template` is filled in for each task."""

    name: str
    data: bytes = b""
    labels: Pairs = ()
    is_template: bool = False

    def __repr__(self) -> str:
        """Everything but the data: objects get into logs and errors."""
        return shielded(self, "data")
