"""Container mounts: volumes, bind mounts, tmpfs mounts, configs and secrets."""

from __future__ import annotations

import hashlib
from collections.abc import Container, Iterable, Mapping, Sequence
from typing import Any

from skep.domain.base import Pairs, Struct, pairs, replace
from skep.domain.options.confinement import find_unsafe_mount
from skep.domain.options.items import MOUNTS, VOLUME_NAME
from skep.domain.options.template_budget import FILES_LIMIT, TemplateBudget
from skep.domain.options.templates import TemplateValues, expand_file
from skep.domain.spec.storage import LOCAL, FileReference, Mount, MountKind
from skep.domain.storage import normalize_path
from skep.errors import Rejected
from skep.worker.storage.core.driver import MountSource

# The maximum length allowed by `VOLUME_NAME`.
_NAME_LIMIT = 255
_DIGEST_LENGTH = 12
_NUMBER_LIMIT = 2**32 - 1


class FileMount(Struct, frozen=True, kw_only=True):
    """A file on the node that is mounted into a container at `target`."""

    source: str
    target: str


def build_mount_config(mounts: tuple[Mount, ...], files: tuple[FileMount, ...]) -> dict[str, Any]:
    """Return the mount-related fields of the API's HostConfig."""
    binds = [_bind(mount) for mount in mounts if _is_bind(mount)]
    tmpfs = {mount.target: _tmpfs_options(mount) for mount in mounts if _has_options(mount)}
    api_mounts = [
        _mount(mount) for mount in mounts if not _is_bind(mount) and not _has_options(mount)
    ]
    api_mounts += [
        {"Type": "bind", "Source": file.source, "Target": file.target, "ReadOnly": True}
        for file in files
    ]
    return {"Binds": binds, "Mounts": api_mounts} | ({"Tmpfs": tmpfs} if tmpfs else {})


def is_below_any(path: str, directories: Iterable[str]) -> bool:
    """Return whether a path is one of the directories, or inside one."""
    prefixes = tuple(f"{normalize_path(directory)}/" for directory in directories)
    return f"{normalize_path(path)}/".startswith(prefixes)


def has_mount_in_volume(mounts: Sequence[Mount], other_targets: Sequence[str]) -> bool:
    """Return whether a mount or one of `other_targets` is nested inside a named volume."""
    targets = [normalize_path(path) for path in (*(m.target for m in mounts), *other_targets)]
    volumes = (mount for mount in mounts if mount.kind is MountKind.VOLUME and mount.source)
    prefixes = tuple(f"{normalize_path(volume.target)}/" for volume in volumes)
    return any(target.startswith(prefixes) for target in targets)


def _has_options(mount: Mount) -> bool:
    # The Mounts field does not support tmpfs options before API 1.46.
    return mount.kind is MountKind.TMPFS and bool(mount.driver_options)


def _tmpfs_options(mount: Mount) -> str:
    options = [f"{name}={value}" if value else name for name, value in mount.driver_options]
    options += [] if mount.size_bytes is None else [f"size={mount.size_bytes}"]
    options += [] if mount.mode is None else [f"mode={mount.mode:o}"]
    return ",".join([*options, "ro"] if mount.is_read_only else options)


def _is_bind(mount: Mount) -> bool:
    # The Mounts field cannot create a missing source directory before API 1.43.
    return mount.kind is MountKind.BIND and mount.creates_host_path


def _bind(mount: Mount) -> str:
    options = ["ro" if mount.is_read_only else "rw"]
    options += [mount.propagation] if mount.propagation else []
    return f"{mount.source}:{mount.target}:{','.join(options)}"


def _mount(mount: Mount) -> dict[str, Any]:
    source = mount.source
    if mount.kind is MountKind.VOLUME and source and not VOLUME_NAME.fullmatch(source):
        # The name came from a template. Some engines would treat a path as a bind mount.
        raise Rejected(f"invalid volume name {source[:80]!r}")
    (body,) = MOUNTS.to_docker((mount,))
    return dict(body)


def to_engine_volume(mount: Mount, source: MountSource) -> Mount:
    """Convert a volume in Skep's storage to a volume of the engine's local driver.

    The engine mounts it when the container starts, so the start fails if the source is gone by
    then. The engine reuses an existing volume with the same name regardless of its options, so the
    name includes a hash of the options.
    """
    digest = _digest(source)
    options = {"type": source.type, "o": source.options, "device": source.device}
    return replace(
        mount,
        source=f"{mount.source[: _NAME_LIMIT - _DIGEST_LENGTH - 1]}.{digest}",
        driver="",
        driver_options=pairs(options),
    )


def _digest(source: MountSource) -> str:
    return hashlib.sha256("\n".join(source).encode()).hexdigest()[:_DIGEST_LENGTH]


def as_mount(volume: Mapping[str, Any]) -> Mount:
    """Return a mount with the name, driver and options from a volume inspect response."""
    return Mount(
        kind=MountKind.VOLUME,
        source=volume["Name"],
        target="/",
        driver=volume.get("Driver") or LOCAL,
        driver_options=pairs(volume.get("Options") or {}),
    )


def find_node_access(existing: Mount, declared: Mount | None = None) -> str:
    """Describe the admin-only feature that an `existing` engine volume uses.

    Return "" if there is none, or if the volume exactly matches the `declared` mount.
    """
    if declared is not None and declared.driver_options == existing.driver_options:
        driver = declared.driver or LOCAL
        # Docker adds the default tag to a plugin's name.
        if existing.driver == driver or (driver != LOCAL and existing.driver == f"{driver}:latest"):
            return ""
    if existing.driver != LOCAL:
        # This includes a plugin with the same name as one of Skep's drivers.
        return f"the volume driver {existing.driver!r}"
    # Podman repeats parts of "o" as separate options. Nothing is mounted without "type" or
    # "device".
    options = {name.lower(): value for name, value in existing.driver_options}
    if not options.keys() & {"type", "device"}:
        return ""
    mounted = {name: options[name] for name in options.keys() & {"type", "device", "o"}}
    return find_unsafe_mount(replace(existing, driver_options=pairs(mounted)), is_expanded=True)


def has_other_storage(existing: Mount, declared: Mount) -> bool:
    """Return whether a mount names a device, but would get the files of an `existing` volume.

    Nobody checks who owns those files, because only volumes without a device are adopted.
    """

    def get_device(mount: Mount) -> tuple[str | None, ...]:
        options = {name.lower(): value for name, value in mount.driver_options}
        return options.get("type"), options.get("device")

    return any(get_device(declared)) and get_device(existing) != get_device(declared)


def changes_access(existing: Mount, declared: Mount) -> bool:
    """Return whether a mount defines other storage than it would get, and only one is admin-only.

    A deployer may have created `existing`. In the opposite case, managers would mistake the
    service for one that deployers may change.
    """
    has_other_driver = declared.driver not in ("", LOCAL) and existing.driver == LOCAL
    is_different = has_other_driver or has_other_storage(existing, declared)
    return is_different and bool(find_unsafe_mount(declared)) != bool(find_node_access(existing))


def is_storage_volume(existing: Mount) -> bool:
    """Return whether an engine volume was created by `to_engine_volume`, based on its name."""
    options = dict(existing.driver_options)
    source = MountSource(*(options.get(name, "") for name in ("device", "type", "o")))
    return existing.driver == LOCAL and existing.source.endswith(f".{_digest(source)}")


def parse_owner(reference: FileReference) -> tuple[int, int]:
    """Return the UID and GID of a config or secret file.

    Raises Rejected for user and group names, which could only be resolved inside the image.
    """
    numbers = []
    for text in (reference.uid, reference.gid):
        if not text.isdecimal() or int(text) > _NUMBER_LIMIT:
            raise Rejected(f"{reference.name}: invalid UID or GID '{text}': must be a number")
        numbers.append(int(text))
    return numbers[0], numbers[1]


class TaskFile(Struct, frozen=True, kw_only=True):
    """A config or secret to mount into a container at `target`."""

    reference: FileReference
    target: str
    data: bytes
    is_secret: bool
    is_template: bool = False

    @property
    def name(self) -> str:
        """The name by which templates refer to the file."""
        return self.reference.target or self.reference.name


def expand_templates(
    files: Sequence[TaskFile], values: TemplateValues, env: Pairs, secret_names: Container[str] = ()
) -> list[TaskFile]:
    """Return the files with their templates expanded.

    Templates can refer to the task's environment variables and to the unexpanded contents of other
    files. A config that includes a secret, or a variable in `secret_names`, is treated as a secret.

    Raises:
        Rejected: A template is invalid, or the combined output is too large.
    """
    budget, variables = TemplateBudget(FILES_LIMIT), dict(env)

    def expand_one(file: TaskFile) -> TaskFile:
        if not file.is_template:
            return file
        functions_used: list[str] = []

        def look_up(function: str, name: str) -> str:
            functions_used.append(
                "secret" if function == "env" and name in secret_names else function
            )
            if function == "env":
                return variables.get(name, "")
            is_secret = function == "secret"
            for candidate in files:
                if (candidate.name, candidate.is_secret) == (name, is_secret):
                    return candidate.data.decode("utf-8", "surrogateescape")
            raise Rejected(f"{file.name}: the service has no {function} {name!r}")

        text = expand_file(file.data.decode(), values, look_up, file.name, budget)
        return replace(
            file,
            data=text.encode("utf-8", "surrogateescape"),
            is_secret=file.is_secret or "secret" in functions_used,
        )

    return [expand_one(file) for file in files]
