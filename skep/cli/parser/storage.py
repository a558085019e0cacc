"""`skep config ...`, `skep secret ...`, `skep registry ...` and `skep volume ...`."""

from __future__ import annotations

from skep.cli.options import (
    ClusterOptions,
    FilterOptions,
    InspectOptions,
    ListOptions,
    StaleOptions,
    TimedWaitOptions,
)
from skep.cli.parser.options import (
    ANY_BUT_LABELS,
    Subparsers,
    command,
    details,
    docker_details,
    filtered,
    listing,
    seconds,
    stale,
    target,
    waiting,
)


def config(config: Subparsers) -> None:
    """Add the commands of `skep config`."""
    _add_files(config, "config", "configs with their content")


def secret(secret: Subparsers) -> None:
    """Add the commands of `skep secret`."""
    _add_files(secret, "secret", "secrets without their content")


class FileCreateOptions(ClusterOptions):
    """Options for `skep config create` and `skep secret create`."""

    name: str
    file: str
    label: list[str]
    template_driver: str | None


class FileListOptions(ClusterOptions, ListOptions, FilterOptions, StaleOptions):
    """Options for `skep config ls` and `skep secret ls`."""


class FileInspectOptions(InspectOptions):
    """Options for `skep config inspect` and `skep secret inspect`."""


class FileRemoveOptions(ClusterOptions):
    """Options for `skep config rm` and `skep secret rm`."""

    refs: list[str]


def _add_files(files: Subparsers, name: str, shown: str) -> None:
    create = command(
        files, "create", f"files.create_{name}", FileCreateOptions, f"create a {name}", target
    )
    create.argument("name", "NAME")
    create.argument("file", "FILE", "the file with its content; '-' is stdin")
    create.values("-l --label", "KEY=VALUE")
    text = "fill in templates such as '{{.Task.Slot}}' for each task"
    create.choice("--template-driver", "golang", text)
    ls = command(
        files, "ls", f"files.ls_{name}s", FileListOptions, f"list {name}s", listing, target, stale
    )
    filtered(ls, "name= id= label= stack=", ANY_BUT_LABELS)
    inspect = command(
        files, "inspect", f"files.inspect_{name}s", FileInspectOptions, f"show {shown}", target
    )
    docker_details(inspect, "{{.Spec.Name}}")
    rm = command(
        files,
        "rm",
        f"files.rm_{name}s",
        FileRemoveOptions,
        f"remove {name}s that nothing uses",
        target,
    )
    rm.refs(name.upper())


class ImageListOptions(ClusterOptions, ListOptions, StaleOptions):
    """Options for `skep image ls`."""


class ImagePushOptions(ClusterOptions):
    """Options for `skep image push`."""

    image: str
    name: str


class ImageRemoveOptions(ClusterOptions):
    """Options for `skep image rm`."""

    refs: list[str]


class ImagePruneOptions(ClusterOptions):
    """Options for `skep image prune`."""


def image(image: Subparsers) -> None:
    """Add the commands of `skep image`."""
    text = "list the images that the cluster keeps itself, the newest of each first"
    command(image, "ls", "image.ls", ImageListOptions, text, listing, target, stale)
    text = "send an image of this machine's engine to the cluster, and print its name for services"
    push = command(image, "push", "image.push", ImagePushOptions, text, target)
    push.argument("image", "IMAGE", "an image that 'docker image ls' shows")
    text = (
        "its name in the cluster, such as shop/web:1, which begins with its stack (default: "
        "the image's name, without its registry)"
    )
    push.argument("name", "NAME", text, nargs="?", default="")
    rm = command(
        image, "rm", "image.rm", ImageRemoveOptions, "remove images that no service needs", target
    )
    rm.refs("IMAGE", "such as shop/web:1, shop/web@sha256:... or shop/web for all of that name")
    text = "remove all images that no service needs, except those of the last hour"
    command(image, "prune", "image.prune", ImagePruneOptions, text, target)


class RegistryLoginOptions(ClusterOptions):
    """Options for `skep registry login`."""

    username: str
    password_stdin: bool
    password: str | None
    server: str


class RegistryListOptions(ClusterOptions, ListOptions, StaleOptions):
    """Options for `skep registry ls`."""


class RegistryLogoutOptions(ClusterOptions):
    """Options for `skep registry logout`."""

    server: str


def registry(registry: Subparsers) -> None:
    """Add the commands of `skep registry`."""
    login = command(
        registry,
        "login",
        "registry.login",
        RegistryLoginOptions,
        "log nodes in to a registry",
        target,
    )
    login.value("-u --username", "NAME", default="")
    login.switch("--password-stdin", "read the password from stdin")
    text = "other users of this machine can see it: prefer --password-stdin"
    login.value("-p --password", "PASSWORD", text)
    text = "list the registries that nodes log in to"
    command(registry, "ls", "registry.ls", RegistryListOptions, text, listing, target, stale)
    text, names = "remove the login to a registry", ("rm", "remove")
    logout = command(
        registry, "logout", "registry.logout", RegistryLogoutOptions, text, target, aliases=names
    )
    for each in (login, logout):
        text = (
            "such as registry.example.com:5000 (default: Docker Hub); 'shop*@docker.io' is a login "
            "for stacks with such a name only"
        )
        each.argument("server", "REGISTRY", text, nargs="?", default="docker.io")


class VolumeCreateOptions(ClusterOptions):
    """Options for `skep volume create`."""

    name: str
    driver: str
    opt: list[str]
    label: list[str]


class VolumeListOptions(ClusterOptions, ListOptions, FilterOptions, StaleOptions):
    """Options for `skep volume ls`."""

    size: bool
    bind_mounts: bool


class VolumeInspectOptions(ClusterOptions):
    """Options for `skep volume inspect`."""

    refs: list[str]
    format: str


class VolumeRemoveOptions(ClusterOptions, TimedWaitOptions):
    """Options for `skep volume rm`."""

    refs: list[str]
    force: bool


class VolumeBackupOptions(ClusterOptions):
    """Options for `skep volume backup`."""

    name: str
    file: str
    node: str | None
    overwrite: bool


class VolumeRestoreOptions(ClusterOptions):
    """Options for `skep volume restore`."""

    name: str
    file: str | None
    node: str | None
    empty: bool
    existing: bool


def volume(volume: Subparsers) -> None:
    """Add the commands of `skep volume`."""
    create = command(
        volume, "create", "volume.create", VolumeCreateOptions, "create a volume", target
    )
    create.argument("name", "NAME")
    create.value("-d --driver", "DRIVER", "'shared' for files that all nodes have", default="")
    create.values("-o --opt", "KEY=VALUE", "an option of the driver, such as type=nfs")
    create.values("--label", "KEY=VALUE")
    text = "list volumes and the nodes that have them"
    ls = command(volume, "ls", "volume.ls", VolumeListOptions, text, listing, target, stale)
    ls.switch("-s --size", "measure their files, which may take long")
    ls.switch("--bind-mounts", "also list the host paths that pin services to their nodes")
    filtered(ls, "name= node= dangling=true|false")
    command(
        volume,
        "inspect",
        "volume.inspect",
        VolumeInspectOptions,
        "show whole volumes",
        target,
        details,
    )
    text = "remove unused volumes with their files"
    rm = command(volume, "rm", "volume.rm", VolumeRemoveOptions, text, target, waiting)
    rm.refs("VOLUME")
    rm.switch("-f --force -y --yes", "don't ask before files are deleted")
    backup = command(
        volume, "backup", "volume.backup", VolumeBackupOptions, "save a volume's files", target
    )
    restore = command(
        volume,
        "restore",
        "volume.restore",
        VolumeRestoreOptions,
        "replace a volume's files",
        target,
    )
    for each in (backup, restore):
        each.argument("name", "VOLUME")
        text, count = "a tar archive; '-' is stdout or stdin", "?" if each is restore else None
        each.argument("file", "FILE", text, nargs=count)
        each.value("--node", "NODE", "the node whose files are meant, if several have some")
    restore.switch("--empty", "start with an empty volume in place of a lost one")
    restore.switch(
        "--existing",
        "continue with the files that --node or the shared storage has of a lost or partly "
        "restored volume",
    )
    backup.switch("--overwrite", "replace FILE if it exists")


class StorageEnableOptions(ClusterOptions):
    """Options for `skep storage enable`."""

    node: list[str]
    replace_after: float | None


class StorageStatusOptions(ClusterOptions):
    """Options for `skep storage status`."""


def storage(storage: Subparsers) -> None:
    """Add the commands of `skep storage`."""
    text = "have nodes with GlusterFS store shared volumes"
    enable = command(storage, "enable", "volume.enable", StorageEnableOptions, text, target)
    enable.values("--node", "NODE", "a node that may store (default: all)")
    text = "how long a storing node may be lost before another takes its place (default: 15m)"
    enable.value("--replace-after", "DURATION", text, type=seconds)
    text = "show where shared volumes are stored"
    command(storage, "status", "volume.status", StorageStatusOptions, text, target)
