"""Flags for `skep user`, `audit`, `context` and `completion`."""

from __future__ import annotations

from skep.cli.options import ClusterOptions, FilterOptions, ListOptions, Options, StaleOptions
from skep.cli.parser.options import (
    Parser,
    Subparsers,
    command,
    count,
    filtered,
    listing,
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
    memory_bytes: int | None
    disk_bytes: int | None
    checks: int | None
    devices: int | None
    ports_add: str | None
    ports_rm: str | None


class UserRenewOptions(ClusterOptions):
    """Options for `skep user renew`."""


def user(user: Subparsers) -> None:
    """Add the commands of `skep user`."""
    text = "create a user and write their credentials file"
    create = command(user, "create", "user.create", UserCreateOptions, text, target)
    text = "viewers have read-only access, deployers can change stacks, and admins have full access"
    create.choice("--role", "viewer|deployer|admin", text, required=True)
    text = "restrict the user to matching stacks, such as 'shop-*' (default: all)"
    create.values("--stack", "PATTERN", text, dest="stacks")
    text = "restrict which of these stacks' images a deployer can push, such as 'shop/*'"
    create.values("--image", "PATTERN", text, dest="images")
    command(user, "ls", "user.ls", UserListOptions, "list users", listing, target, stale)
    rm = command(
        user,
        "rm",
        "user.rm",
        UserRemoveOptions,
        "remove users and close their connections",
        target,
    )
    rm.refs("NAME", name="names")
    text = "issue new credentials for a user, and revoke the old ones"
    rotate = command(user, "rotate", "user.rotate", UserRotateOptions, text, target)
    for parser in (create, rotate):
        parser.argument("name", "NAME")
        parser.value(
            "--file",
            "FILE",
            "credentials file to write (default: NAME.skep in the current directory)",
        )
    limit = command(
        user,
        "limit",
        "user.limit",
        UserLimitOptions,
        "set a user's quota and allowed ports",
        target,
    )
    limit.argument("name", "NAME")
    limit.value("--tasks", "N", "maximum number of tasks across the user's services", type=count)
    limit.value(
        "--objects",
        "N",
        "maximum number of services, networks, volumes, configs and other objects",
        type=count,
    )
    text = "maximum total size of configs, secrets and specs in the database"
    limit.value("--data", "SIZE", text, type=size, dest="data_bytes")
    limit.value(
        "--streams",
        "N",
        "maximum number of log streams, watches and exec sessions per manager",
        type=count,
    )
    text = "maximum log size of each task"
    limit.value("--log", "SIZE", text, type=size, dest="log_bytes")
    text = "maximum node memory for the configs, secrets and project files of all tasks"
    limit.value("--memory", "SIZE", text, type=size, dest="memory_bytes")
    text = "maximum size of all task logs, of pushed images, and of retained copies"
    limit.value("--disk", "SIZE", text, type=size, dest="disk_bytes")
    limit.value("--checks", "N", "maximum health checks per second across all tasks", type=count)
    limit.value("--devices", "N", "maximum number of GPUs and other devices in use", type=count)
    limit.value("--ports-add", "PORTS", "allow publishing these ports, such as 80,443 or 600-699")
    limit.value(
        "--ports-rm", "PORTS", "disallow publishing these ports; existing services keep their ports"
    )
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
    audit.switch("--follow", "follow new entries")
    audit.value("-n --tail", "N", "only show the last N entries", type=count)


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
    managers_address: str | None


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


class ContextRemoveOptions(Options):
    """Options for `skep context rm`."""

    names: list[str]


def context(context: Subparsers) -> None:
    """Add the commands of `skep context`."""
    command(context, "ls", "context.ls", ContextListOptions, "list contexts", listing)
    create = command(context, "create", "context.create", ContextCreateOptions, "create a context")
    create.argument("name", "CONTEXT")
    create.value("--managers-address", "HOST:PORT,...", "manager addresses", required=True)
    import_parser = command(
        context,
        "import",
        "context.import_context",
        ContextImportOptions,
        "create a context from a credentials file",
    )
    import_parser.argument("file", "FILE", "credentials file from 'skep user create'")
    import_parser.argument("name", "NAME", "context name (default: the file name)", nargs="?")
    text = "addresses to use instead of the file's, such as ssh://USER@HOST"
    import_parser.value("--managers-address", "HOST:PORT,...", text)
    text = "export a context to a file that another machine can import"
    export_parser = command(context, "export", "context.export_context", ContextExportOptions, text)
    export_parser.argument("name", "CONTEXT")
    export_parser.value(
        "--file", "FILE", "file to write (default: CONTEXT.skep in the current directory)"
    )
    use = command(context, "use", "context.use", ContextUseOptions, "set the current context")
    use.argument("name", "CONTEXT", "context name; 'default' is the local cluster")
    text = "show which cluster is in use, and how it was selected"
    show = command(context, "show", "context.show", ContextShowOptions, text, target)
    text = "output format; docker-host prints the cluster's $DOCKER_HOST (default: table)"
    show.choice("--format", "table|json|yaml|docker-host", text, default="table")
    command(context, "rm", "context.rm", ContextRemoveOptions, "remove one or more contexts").refs(
        "CONTEXT", name="names"
    )


class CompletionOptions(Options):
    """Options for `skep completion`."""

    shell: str


def completion(completion: Parser) -> None:
    """Add the options of `skep completion`."""
    completion.options_type = CompletionOptions
    completion.add_argument("shell", choices=("bash", "zsh", "fish"))
