"""Options of the items in a service's lists: networks, mounts, configs and secrets."""

from __future__ import annotations

import posixpath
import re
from dataclasses import replace
from typing import Any

from skep.domain.base import pairs
from skep.domain.base import replace as changed
from skep.domain.options import dockervalues, values
from skep.domain.options.option import (
    Option,
    Shape,
    Type,
    items,
    parts_text,
    said,
    to_docker,
)
from skep.domain.options.types import PAIRS, TEXT, TRUTH, choice, size, texts, unless_empty
from skep.domain.spec.imagename import parse_image
from skep.domain.spec.service import NetworkUse
from skep.domain.spec.storage import SHARED, FileReference, Mount, MountKind
from skep.errors import Rejected

PROPAGATIONS = ("private", "rprivate", "shared", "rshared", "slave", "rslave")
PATH_LIMIT = 4096
MODE_LIMIT = 0o7777
# Docker's rule.
VOLUME_NAME = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9_.-]{0,254}")

# Networks.


def _network(text: str) -> NetworkUse:
    if not text or "," in text:
        raise values.BadValue(f"invalid network name '{text}'; repeat the option for each network")
    return NetworkUse(network=text)


_ALIASES = texts(
    lambda text: (
        ""
        if values.DNS_NAME.fullmatch(text)
        else f"{text[:60]!r} is not a valid DNS name; use letters, digits, '-', '_' and '.'"
    )
)
_DRIVER_OPTIONS = replace(
    PAIRS,
    problem=lambda pair: (
        f"the 'overlay' driver has no per-service option {pair[0][:80]!r}; remove it"
    ),
)
NETWORKS: Type = items(
    NetworkUse,
    (
        Option("network", TEXT, docker="Target").by("name").for_all(),
        Option("aliases", _ALIASES, "aliases", "Aliases").by("alias").for_all(),
        Option("driver_options", _DRIVER_OPTIONS, "driver_opts", "DriverOpts")
        .by("driver-opt")
        .for_all(),
    ),
    parse=_network,
    unsupported=dict.fromkeys(
        ("gw_priority", "interface_name", "link_local_ips", "mac_address", "priority"), ""
    ),
    ignored=dict.fromkeys(
        ("ipv4_address", "ipv6_address"),
        "the cluster assigns addresses, as in Swarm; use the service's name",
    ),
)

# Mounts.


def _bad_target(target: str) -> str:
    if not target.startswith("/"):
        return f"{target[:80]!r} must start with /"
    if "\0" in target or len(target) > PATH_LIMIT:
        return f"must be at most {PATH_LIMIT} characters and contain no NUL character"
    if posixpath.normpath(target) in ("/", "//"):
        return "cannot mount over the container's root directory"
    return ""


def _bad_subpath(path: str) -> str:
    if path.startswith("/") or ".." in path.split("/"):
        return f"{path!r} must be a relative path without '..'"
    return ""


def _bad_mode(mode: int) -> str:
    return (
        "" if 0 <= mode <= MODE_LIMIT else f"invalid mode {mode:o}: must be at most {MODE_LIMIT:o}"
    )


_MODE = Type(
    parse=values.file_mode,
    write=lambda mode: f"{mode:04o}",
    problem=_bad_mode,
    from_docker=dockervalues.number,
)
# In Docker, 0 means the default mode for a tmpfs mount, but not for a config or secret.
_MEMORY_MODE = replace(_MODE, from_docker=lambda value: dockervalues.number(value) or None)
_LINUX_OPTIONS = replace(
    PAIRS,
    to_docker=lambda value: [[text for text in pair if text] for pair in value],
    from_docker=lambda value: pairs(map(_linux_option, dockervalues.array(value))),
)


def _linux_option(value: Any) -> tuple[str, str]:
    match dockervalues.texts(value):
        case (name,):
            return name, ""
        case (name, text):
            return name, text
    raise values.BadValue("an option must be a list of a name and an optional value")


_PROPAGATION = Type(
    shape=Shape.CHOICE,
    choices={word: word for word in PROPAGATIONS},
    problem=lambda word: (
        "" if word in PROPAGATIONS else f"{word!r} is not one of {', '.join(PROPAGATIONS)}"
    ),
)
_OF_KIND = {
    "BindOptions": MountKind.BIND,
    "VolumeOptions": MountKind.VOLUME,
    "TmpfsOptions": MountKind.TMPFS,
    "ImageOptions": MountKind.IMAGE,
}


def _not_image(name: str) -> str:
    try:
        parse_image(name)
    except Rejected as error:
        return str(error)
    return ""


def _bad_mount(mount: Mount) -> str:
    kind, source = mount.kind, mount.source
    for option, _ in said(mount, MOUNTS.options):
        required_kind = _OF_KIND.get(option.docker.partition(".")[0], kind)
        # For tmpfs, `driver_options` holds mount(8) options, which have a separate row.
        has_options = kind in (MountKind.VOLUME, MountKind.TMPFS)
        if required_kind is not kind and not (has_options and option.field == "driver_options"):
            name = option.key or (option.flag.name if option.flag else option.field)
            return f"'{name}' does not apply to mounts of type '{kind.value}'; remove it"
    if kind is MountKind.TMPFS:
        return "a tmpfs mount must not have a source" if source else ""
    if kind is MountKind.BIND:
        # This template expands to an absolute path.
        is_path = (
            source.startswith(("/", "{{.Node.Router}}"))
            and "\0" not in source
            and len(source) <= PATH_LIMIT
        )
        return "" if is_path else f"{source[:80]!r} must be an absolute path on the node"
    if kind is MountKind.IMAGE:
        return _not_image(source)
    if mount.driver == SHARED and not source:
        return "a shared volume requires a name"
    if mount.subpath and not source:
        return "'subpath' requires a named volume, because anonymous volumes start empty"
    # Templates are expanded on the node.
    if source and "{{" not in source and not VOLUME_NAME.fullmatch(source):
        return f"{source[:80]!r} is not a valid volume name; use letters, digits, '_', '.' and '-'"
    return ""


def _mounts_to_docker(mounts: tuple[Mount, ...]) -> list[dict[str, Any]]:
    bodies = []
    for mount in mounts:
        body = to_docker(mount, MOUNTS.options, shows_all=False)
        if mount.driver_options:
            del body["VolumeOptions" if mount.kind is MountKind.TMPFS else "TmpfsOptions"]
        config = body.get("VolumeOptions", {}).get("DriverConfig")
        if config:
            body["VolumeOptions"]["DriverConfig"] = {"Name": "local", "Options": {}, **config}
        bodies.append(body)
    return bodies


_OTHER_KINDS = {
    "npipe": "it is only available on Windows",
    "cluster": "it requires Swarm's CSI plugins; use a volume with a driver",
}


def _kind(text: str) -> MountKind:
    if text in _OTHER_KINDS:
        raise values.BadValue(f"mount type '{text}' is not supported: {_OTHER_KINDS[text]}")
    kind: MountKind = choice(*MountKind).parse(text)
    return kind


_KIND = replace(choice(*MountKind), shape=Shape.TEXT, parse=_kind, from_docker=unless_empty(_kind))
# Keys under "bind", "volume", "tmpfs" and "image" are only valid for mounts of that type.
MOUNTS: Type = items(
    Mount,
    (
        Option("kind", _KIND, "type", "Type").by("type").for_all(),
        Option("source", TEXT, "source", "Source").by("source", short="src").for_all(),
        Option("target", Type(problem=_bad_target), "target", "Target")
        .by("target", short="destination dst")
        .for_all(),
        Option("is_read_only", TRUTH, "read_only", "ReadOnly").by("readonly", short="ro").for_all(),
        Option("is_movable", TRUTH, "x-movable").by("movable").for_all(),
        Option("propagation", _PROPAGATION, "bind.propagation", "BindOptions.Propagation")
        .by("bind-propagation")
        .for_all(),
        Option("creates_host_path", TRUTH, "bind.create_host_path", "BindOptions.CreateMountpoint")
        .by("bind-create-src")
        .for_all(),
        Option("is_no_copy", TRUTH, "volume.nocopy", "VolumeOptions.NoCopy")
        .by("volume-nocopy")
        .for_all(),
        Option("subpath", Type(problem=_bad_subpath), "volume.subpath", "VolumeOptions.Subpath")
        .by("volume-subpath")
        .for_all(),
        Option("driver", TEXT, docker="VolumeOptions.DriverConfig.Name")
        .by("volume-driver")
        .for_all(),
        Option("driver_options", PAIRS, docker="VolumeOptions.DriverConfig.Options")
        .by("volume-opt", short="tmpfs-opt")
        .for_all(),
        Option("driver_options", _LINUX_OPTIONS, docker="TmpfsOptions.Options").for_all(),
        Option("labels", PAIRS, docker="VolumeOptions.Labels").by("volume-label").for_all(),
        Option("size_bytes", size(), "tmpfs.size", "TmpfsOptions.SizeBytes")
        .by("tmpfs-size")
        .for_all(),
        Option("mode", _MEMORY_MODE, "tmpfs.mode", "TmpfsOptions.Mode").by("tmpfs-mode").for_all(),
        Option("image_subpath", Type(problem=_bad_subpath), "image.subpath", "ImageOptions.Subpath")
        .by("image-subpath")
        .for_all(),
    ),
    usual={"kind": MountKind.VOLUME},
    problem=_bad_mount,
    to_docker=_mounts_to_docker,
    unsupported={"bind.recursive": "submounts are always included", "volume.labels": ""},
    ignored={
        "consistency": "it only applies to Docker Desktop",
        "bind.selinux": "Skep does not relabel directories",
    },
)


def mount_text(mount: Mount) -> str:
    """Format a mount as a `--mount` value."""
    text = parts_text(mount, MOUNTS.options)
    return text.replace("volume-opt=", "tmpfs-opt=") if mount.kind is MountKind.TMPFS else text


# Configs and secrets.


def _bad_path(path: str) -> str:
    if "\0" in path or ".." in path.split("/") or path.endswith("/"):
        return f"{path[:80]!r} is not a valid file path"
    return ""


_ID = Type(
    parse=lambda text: str(values.integer(text, 0, 2**32 - 1)),
    problem=lambda text: (
        "" if re.fullmatch("[0-9]{1,10}", text) else f"{text[:80]!r} must be a number"
    ),
)


def _files(kind: str) -> Type:
    options = (
        Option("name", TEXT, "source", f"{kind}Name").by("source", short="src").for_all(),
        Option("id", TEXT, docker=f"{kind}ID").for_all(),
        Option("target", Type(problem=_bad_path), "target", "File.Name").by("target").for_all(),
        Option("uid", _ID, "uid", "File.UID").by("uid").for_all(),
        Option("gid", _ID, "gid", "File.GID").by("gid").for_all(),
        Option("mode", _MODE, "mode", "File.Mode").by("mode").for_all(),
    )

    def all_to_docker(uses: tuple[FileReference, ...]) -> list[dict[str, Any]]:
        named = (changed(use, target=use.target or use.name) for use in uses)
        return [to_docker(use, options) for use in named]

    return items(
        FileReference,
        options,
        parse=lambda text: FileReference(name=text),
        problem=lambda use: "" if use.name else "a name is required",
        to_docker=all_to_docker,
    )


CONFIGS = _files("Config")
SECRETS = _files("Secret")
