"""The mounts of a container: volumes, folders of the node, memory, and its files."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from typing import Any

from skep.domain.base import Pairs, Struct, pairs, replace
from skep.domain.options.confinement import mounted_of_node
from skep.domain.options.items import MOUNTS, VOLUME_NAME
from skep.domain.options.template_budget import FILES_LIMIT, TemplateBudget
from skep.domain.options.templates import TemplateValues, expand_file
from skep.domain.spec.storage import LOCAL, FileReference, Mount, MountKind
from skep.domain.storage import normalize_path
from skep.errors import Rejected
from skep.worker.storage.core.driver import MountSource

# That of `VOLUME_NAME`.
_NAME_LIMIT = 255
_DIGEST_LENGTH = 12
_NUMBER_LIMIT = 2**32 - 1


class FileMount(Struct, frozen=True, kw_only=True):
    """A file of the node that a container sees at `target`."""

    source: str
    target: str


def mounts_of(mounts: tuple[Mount, ...], files: tuple[FileMount, ...]) -> dict[str, Any]:
    """The part of the API's HostConfig that is about mounts."""
    binds = [_bind(mount) for mount in mounts if _is_bind(mount)]
    memory = {mount.target: _memory(mount) for mount in mounts if _has_options(mount)}
    others = [_mount(mount) for mount in mounts if not _is_bind(mount) and not _has_options(mount)]
    others += [
        {"Type": "bind", "Source": file.source, "Target": file.target, "ReadOnly": True}
        for file in files
    ]
    return {"Binds": binds, "Mounts": others} | ({"Tmpfs": memory} if memory else {})


def has_mount_in_volume(mounts: Sequence[Mount], other_targets: Sequence[str]) -> bool:
    """Whether one of the mounts or `other_targets` is below the target of a named volume."""
    targets = [normalize_path(path) for path in (*(m.target for m in mounts), *other_targets)]
    volumes = (mount for mount in mounts if mount.kind is MountKind.VOLUME and mount.source)
    prefixes = tuple(f"{normalize_path(volume.target)}/" for volume in volumes)
    return any(target.startswith(prefixes) for target in targets)


def _has_options(mount: Mount) -> bool:
    # The newer form of memory knows no options before API 1.46.
    return mount.kind is MountKind.TMPFS and bool(mount.driver_options)


def _memory(mount: Mount) -> str:
    options = [f"{name}={value}" if value else name for name, value in mount.driver_options]
    options += [] if mount.size_bytes is None else [f"size={mount.size_bytes}"]
    options += [] if mount.mode is None else [f"mode={mount.mode:o}"]
    return ",".join([*options, "ro"] if mount.is_read_only else options)


def _is_bind(mount: Mount) -> bool:
    # The newer form can't have the engine make a folder that isn't there; not before API 1.43.
    return mount.kind is MountKind.BIND and mount.creates_host_path


def _bind(mount: Mount) -> str:
    options = ["ro" if mount.is_read_only else "rw"]
    options += [mount.propagation] if mount.propagation else []
    return f"{mount.source}:{mount.target}:{','.join(options)}"


def _mount(mount: Mount) -> dict[str, Any]:
    source = mount.source
    if mount.kind is MountKind.VOLUME and source and not VOLUME_NAME.fullmatch(source):
        # Templates have made it; a path would be a folder of the node to some engines.
        raise Rejected(f"{source[:80]!r} can't be a volume's name")
    (body,) = MOUNTS.to_docker((mount,))
    return dict(body)


def engines_volume(mount: Mount, source: MountSource) -> Mount:
    """A volume of Skep's storage as one of the engine's own driver. So the engine mounts it when
    the container starts: if the source is gone by then, it doesn't start.

    The engine takes an existing volume of the same name as it is, whatever the options say. The
    name therefore depends on them.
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
    """Return a mount with the name, driver and options of a volume that the engine describes."""
    return Mount(
        kind=MountKind.VOLUME,
        source=volume["Name"],
        target="/",
        driver=volume.get("Driver") or LOCAL,
        driver_options=pairs(volume.get("Options") or {}),
    )


def find_node_access(existing: Mount, declared: Mount | None = None) -> str:
    """Describe what only admins may use in an `existing` volume of the engine; "" if there is
    nothing, or if it is exactly what the `declared` mount asks for."""
    if declared is not None and declared.driver_options == existing.driver_options:
        driver = declared.driver or LOCAL
        # Docker adds the default tag to a plugin's name.
        if existing.driver == driver or (driver != LOCAL and existing.driver == f"{driver}:latest"):
            return ""
    if existing.driver != LOCAL:
        # This includes a plugin that has the name of one of Skep's drivers.
        return f"the volume driver {existing.driver!r}"
    # Podman repeats some of "o" as separate options. Without these two, nothing is mounted.
    options = {name.lower(): value for name, value in existing.driver_options}
    if not options.keys() & {"type", "device"}:
        return ""
    mounted = {name: options[name] for name in options.keys() & {"type", "device", "o"}}
    return mounted_of_node(replace(existing, driver_options=pairs(mounted)), is_expanded=True)


def is_of_storage(existing: Mount) -> bool:
    """Whether a volume of the engine is one that `engines_volume` has named."""
    options = dict(existing.driver_options)
    source = MountSource(*(options.get(name, "") for name in ("device", "type", "o")))
    return existing.driver == LOCAL and existing.source.endswith(f".{_digest(source)}")


def owner_of(use: FileReference) -> tuple[int, int]:
    """The user and the group of a config's or a secret's file. Raises Rejected for names,
    which only the image could resolve."""
    numbers = []
    for text in (use.uid, use.gid):
        if not text.isdecimal() or int(text) > _NUMBER_LIMIT:
            raise Rejected(f"{use.name}: '{text}' is no number of a user or a group")
        numbers.append(int(text))
    return numbers[0], numbers[1]


class TaskFile(Struct, frozen=True, kw_only=True):
    """A file that a container gets at `target`."""

    reference: FileReference
    target: str
    data: bytes
    is_secret: bool
    is_template: bool = False

    @property
    def name(self) -> str:
        """The file's name in templates."""
        return self.reference.target or self.reference.name


def expanded(files: Sequence[TaskFile], values: TemplateValues, env: Pairs) -> list[TaskFile]:
    """The files with their templates expanded. Templates may name variables of the task's
    environment, and the unexpanded content of other files. A config that contains a secret becomes
    one. Raises Rejected, also if the files together expand to too much."""
    budget, variables = TemplateBudget(FILES_LIMIT), dict(env)

    def one(file: TaskFile) -> TaskFile:
        if not file.is_template:
            return file
        asked: list[str] = []

        def look_up(function: str, name: str) -> str:
            if function == "env":
                return variables.get(name, "")
            asked.append(function)
            is_secret = function == "secret"
            for other in files:
                if (other.name, other.is_secret) == (name, is_secret):
                    return other.data.decode("utf-8", "surrogateescape")
            raise Rejected(f"{file.name}: the service has no {function} {name!r}")

        text = expand_file(file.data.decode(), values, look_up, file.name, budget)
        return replace(
            file,
            data=text.encode("utf-8", "surrogateescape"),
            is_secret=file.is_secret or "secret" in asked,
        )

    return [one(file) for file in files]
