"""Who uses clusters, and which: `skep user`, `audit`, `context` and `completion`."""

from __future__ import annotations

from skep.cli.options import ClusterOptions, FilterOptions, ListOptions, Options, StaleOptions
from skep.cli.parser.options import (
    Parser,
    Subparsers,
    command,
    count,
    filtered,
    listing,
    report,
    size,
    stale,
    target,
)


class UserCreateOptions(ClusterOptions):
    """Options for `skep user create`."""

    role: str
    stacks: list[str]
    images: list[str]
    name: str
    file: str | None


class UserListOptions(ClusterOptions, ListOptions, StaleOptions):
    """Options for `skep user ls`."""


class UserRemoveOptions(ClusterOptions):
    """Options for `skep user rm`."""

    names: list[str]


class UserRotateOptions(ClusterOptions):
    """Options for `skep user rotate`."""

    name: str
    file: str | None


class UserLimitOptions(ClusterOptions):
    """Options for `skep user limit`."""

    name: str
    tasks: int | None
    objects: int | None
    data_bytes: int | None
    streams: int | None
    log_bytes: int | None
    ports_add: str | None
    ports_rm: str | None


class UserRenewOptions(ClusterOptions):
    """Options for `skep user renew`."""


def user(user: Subparsers) -> None:
    """Add the commands of `skep user`."""
    text = "create a user, and the file with which that person gets access"
    create = command(user, "create", "user.create", UserCreateOptions, text, target)
    text = "viewers only read, deployers change stacks, admins do everything"
    create.choice("--role", "viewer|deployer|admin", text, required=True)
    text = "limit the user to matching stacks, such as 'shop-*' (default: all)"
    create.values("--stacks", "PATTERN", text)
    text = "of these stacks' images, let a deployer push matching ones only, such as 'shop/*'"
    create.values("--images", "PATTERN", text)
    command(user, "ls", "user.ls", UserListOptions, "list users", listing, target, stale)
    rm = command(
        user,
        "rm",
        "user.rm",
        UserRemoveOptions,
        "remove users, and close their connections",
        target,
    )
    rm.refs("NAME", name="names")
    text = "create a new file for a user, and revoke the earlier ones"
    rotate = command(user, "rotate", "user.rotate", UserRotateOptions, text, target)
    for each in (create, rotate):
        each.argument("name", "NAME")
        each.value("--file", "FILE", "the file to write (default: NAME.skep in this folder)")
    limit = command(
        user,
        "limit",
        "user.limit",
        UserLimitOptions,
        "change what a user may have at a time",
        target,
    )
    limit.argument("name", "NAME")
    limit.value("--tasks", "N", "tasks of the user's services", type=count)
    limit.value("--objects", "N", "services, networks, volumes, configs and others", type=count)
    text = "configs, secrets and specs in the database"
    limit.value("--data", "SIZE", text, type=size, dest="data_bytes")
    limit.value("--streams", "N", "logs, watches and programs in tasks, per manager", type=count)
    text = "the log of each task on its node"
    limit.value("--log", "SIZE", text, type=size, dest="log_bytes")
    limit.value("--ports-add", "PORTS", "allow publishing these ports, such as 80,443 or 600-699")
    limit.value("--ports-rm", "PORTS", "stop allowing these ports; services keep theirs")
    text = "renew your own certificate before it expires"
    command(user, "renew", "user.renew", UserRenewOptions, text, target)


class AuditOptions(ClusterOptions, ListOptions, FilterOptions, StaleOptions):
    """Options for `skep audit`."""

    follow: bool
    tail: int | None


def audit(audit: Parser) -> None:
    """Add the options of `skep audit`."""
    audit.options_type = AuditOptions
    stale(target(listing(audit)))
    filtered(audit, "user= call= subject= refused=true|false")
    audit.switch("--follow", "keep printing new calls")
    audit.value("-n --tail", "N", "print only the newest N", type=count)


class ContextListOptions(ListOptions):
    """Options for `skep context ls`."""


class ContextCreateOptions(Options):
    """Options for `skep context create`."""

    name: str
    managers_address: str


class ContextImportOptions(Options):
    """Options for `skep context import`."""

    file: str
    name: str | None


class ContextExportOptions(Options):
    """Options for `skep context export`."""

    name: str
    file: str | None


class ContextUseOptions(Options):
    """Options for `skep context use`."""

    name: str


class ContextShowOptions(ClusterOptions):
    """Options for `skep context show`."""

    format: str


class ContextDockerHostOptions(ClusterOptions):
    """Options for `skep context docker-host`."""


class ContextRemoveOptions(Options):
    """Options for `skep context rm`."""

    names: list[str]


def context(context: Subparsers) -> None:
    """Add the commands of `skep context`."""
    command(context, "ls", "context.ls", ContextListOptions, "list contexts", listing)
    create = command(context, "create", "context.create", ContextCreateOptions, "create a context")
    create.argument("name", "CONTEXT")
    create.value("--managers-address", "HOST:PORT,...", required=True)
    bring = command(
        context,
        "import",
        "context.bring",
        ContextImportOptions,
        "create a context from a user's file",
    )
    bring.argument("file", "FILE", "a file of 'skep user create'")
    bring.argument("name", "NAME", "default: the file's name", nargs="?")
    text = "write a file with which another machine gets the same context"
    give = command(context, "export", "context.give", ContextExportOptions, text)
    give.argument("name", "CONTEXT")
    give.value("--file", "FILE", "default: CONTEXT.skep in this folder")
    use = command(
        context, "use", "context.use", ContextUseOptions, "choose the cluster for later commands"
    )
    use.argument("name", "CONTEXT", "'default' is the local cluster")
    text = "show which cluster commands use, and why"
    command(context, "show", "context.show", ContextShowOptions, text, target, report)
    text = "print what $DOCKER_HOST is to be, for Docker's tools to manage the cluster"
    command(context, "docker-host", "context.docker_host", ContextDockerHostOptions, text, target)
    command(context, "rm", "context.rm", ContextRemoveOptions, "remove contexts").refs(
        "CONTEXT", name="names"
    )


class CompletionOptions(Options):
    """Options for `skep completion`."""

    shell: str


def completion(completion: Parser) -> None:
    """Add the options of `skep completion`."""
    completion.options_type = CompletionOptions
    completion.add_argument("shell", choices=("bash", "zsh", "fish"))
