"""Flags for `skep config`, `secret`, `image`, `registry` and `volume`."""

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
    budget_override,
    command,
    details,
    docker_details,
    filtered,
    listing,
    retained_copy,
    retention_waiver,
    stale,
    target,
    waiting,
)
from skep.cli.parser.volume_backup import add_recover_command


def config(config: Subparsers) -> None:
    """Add the commands of `skep config`."""
    _add_files(config, "config", "one or more configs, including their data")


def secret(secret: Subparsers) -> None:
    """Add the commands of `skep secret`."""
    _add_files(secret, "secret", "one or more secrets, without their data")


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


def _add_files(files: Subparsers, name: str, inspect_subject: str) -> None:
    create = command(
        files, "create", f"files.create_{name}", FileCreateOptions, f"create a {name}", target
    )
    create.argument("name", "NAME")
    create.argument("file", "FILE", "file to read the data from, or '-' for stdin")
    create.values("-l --label", "KEY=VALUE", f"set a label on the {name}")
    text = "expand templates such as '{{.Task.Slot}}' for each task"
    create.choice("--template-driver", "golang", text)
    ls = command(
        files, "ls", f"files.ls_{name}s", FileListOptions, f"list {name}s", listing, target, stale
    )
    filtered(ls, "name= id= label= stack=", ANY_BUT_LABELS)
    inspect = command(
        files,
        "inspect",
        f"files.inspect_{name}s",
        FileInspectOptions,
        f"display detailed information on {inspect_subject}",
        target,
    )
    docker_details(inspect, "{{.Spec.Name}}")
    rm = command(
        files,
        "rm",
        f"files.rm_{name}s",
        FileRemoveOptions,
        f"remove one or more unused {name}s",
        target,
    )
    rm.refs(name.upper())


class ImageListOptions(ClusterOptions, ListOptions, StaleOptions):
    """Options for `skep image ls`."""


class ImageOutdatedOptions(ClusterOptions, ListOptions):
    """Options for `skep image outdated`."""

    stack: str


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
    text = "list the images in the built-in registry, latest first for each name"
    command(image, "ls", "image.ls", ImageListOptions, text, listing, target, stale)
    text = "check for newer images; exit with 8 if there are any, and with 9 if that is unknown"
    outdated = command(
        image, "outdated", "image_checks.outdated", ImageOutdatedOptions, text, listing, target
    )
    text = "check only this stack (default: all services)"
    outdated.argument("stack", "STACK", text, nargs="?", default="")
    text = "push a local image to the cluster, and print its reference for use in services"
    push = command(image, "push", "image.push", ImagePushOptions, text, target)
    push.argument("image", "IMAGE", "local image, as listed by 'docker image ls'")
    text = (
        "name in the cluster, starting with the stack name, such as shop/web:1 (default: the "
        "image name without its registry)"
    )
    push.argument("name", "NAME", text, nargs="?", default="")
    rm = command(
        image, "rm", "image.rm", ImageRemoveOptions, "remove one or more unused images", target
    )
    rm.refs(
        "IMAGE",
        "image reference, such as shop/web:1 or shop/web@sha256:...; shop/web selects all images "
        "with that name",
    )
    text = "remove all unused images, except images pushed in the last hour"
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
        "store registry credentials for the nodes to use",
        target,
    )
    login.value("-u --username", "NAME", "username", default="")
    login.switch("--password-stdin", "read the password from stdin")
    text = "password; visible to other users of this machine, so prefer --password-stdin"
    login.value("-p --password", "PASSWORD", text)
    text = "list the registries that have stored credentials"
    command(registry, "ls", "registry.ls", RegistryListOptions, text, listing, target, stale)
    text, names = "remove a registry's stored credentials", ("rm", "remove")
    logout = command(
        registry, "logout", "registry.logout", RegistryLogoutOptions, text, target, aliases=names
    )
    for parser in (login, logout):
        text = (
            "registry, such as registry.example.com:5000 (default: Docker Hub); 'shop*@docker.io' "
            "limits the credentials to matching stacks"
        )
        parser.argument("server", "REGISTRY", text, nargs="?", default="docker.io")


class VolumeCreateOptions(ClusterOptions):
    """Options for `skep volume create`."""

    name: str
    driver: str
    opt: list[str]
    label: list[str]


class VolumeListOptions(ClusterOptions, ListOptions, FilterOptions, StaleOptions):
    """Options for `skep volume ls`."""

    size: bool
    all: bool


class VolumeInspectOptions(ClusterOptions):
    """Options for `skep volume inspect`."""

    refs: list[str]
    format: str


class VolumeRemoveOptions(ClusterOptions, TimedWaitOptions):
    """Options for `skep volume rm`."""

    refs: list[str]
    force: bool
    retained: str | None


class VolumeMoveOptions(ClusterOptions):
    """Options for `skep volume move`."""

    name: str
    node: str
    source: str
    overwrite: bool
    no_retain: bool
    ignore_budget: bool
    detach: bool


class VolumeExportOptions(ClusterOptions):
    """Options for `skep volume export`."""

    name: str
    file: str
    node: str | None
    raw: bool
    retained: str | None
    overwrite: bool


class VolumeImportOptions(ClusterOptions):
    """Options for `skep volume import`."""

    no_retain: bool
    name: str
    file: str
    node: str | None


def volume(volume: Subparsers) -> None:
    """Add the commands of `skep volume`."""
    create = command(
        volume, "create", "volume.create", VolumeCreateOptions, "create a volume", target
    )
    create.argument("name", "NAME")
    create.value(
        "-d --driver",
        "DRIVER",
        "volume driver; use 'shared' for a volume that all nodes can access",
        default="",
    )
    create.values("-o --opt", "KEY=VALUE", "set a driver option, such as type=nfs")
    create.values("--label", "KEY=VALUE", "set a label on the volume")
    text = "list volumes and their nodes"
    ls = command(volume, "ls", "volume.ls", VolumeListOptions, text, listing, target, stale)
    ls.switch("-s --size", "display volume sizes, which can be slow")
    ls.switch("-a --all", "also list host paths that pin services to nodes")
    filtered(ls, "name= node= dangling=true|false")
    command(
        volume,
        "inspect",
        "volume.inspect",
        VolumeInspectOptions,
        "display detailed information on one or more volumes",
        target,
        details,
    )
    text = "remove unused volumes and their data"
    rm = command(volume, "rm", "volume.rm", VolumeRemoveOptions, text, target, waiting)
    rm.refs("VOLUME")
    rm.switch("-f --force -y --yes", "do not prompt before deleting data")
    retained_copy(rm, "delete only this retained copy")
    _add_moves(volume)
    _add_archives(volume)


def _add_moves(volume: Subparsers) -> None:
    text = "move a volume and its services to another node"
    move = command(volume, "move", "moves.move", VolumeMoveOptions, text, target)
    move.argument("name", "VOLUME")
    move.argument("node", "NODE", "target node")
    text = "node to move from, if the volume exists on several nodes"
    move.value("--from", "NODE", text, dest="source", default="")
    move.switch("--overwrite", "replace the volume's files on the target, such as an old copy")
    retention_waiver(move)
    budget_override(move, has_force=True)
    move.switch("-d --detach", "print the operation's ID instead of waiting for the move")


def _add_archives(volume: Subparsers) -> None:
    text = "save a volume's files as a tar archive, or its service's dump"
    export = command(volume, "export", "volume.export", VolumeExportOptions, text, target)
    text = "replace a volume's data with a tar archive or an exported dump"
    import_ = command(volume, "import", "volume.import_", VolumeImportOptions, text, target)
    add_recover_command(volume)
    for parser in (export, import_):
        parser.argument("name", "VOLUME")
        parser.value("--node", "NODE", "node to use, if the volume exists on several nodes")
    export.argument("file", "FILE", "file to write, or '-' for stdout")
    import_.argument("file", "FILE", "file to read, or '-' for stdin")
    export.switch("--raw", "export the files even if there is a dump command")
    retained_copy(export, "export this retained copy instead of the current data")
    retention_waiver(import_)
    export.switch("--overwrite", "overwrite FILE if it exists")
