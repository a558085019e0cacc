"""Who uses clusters, and which: `skep user`, `audit`, `context` and `completion`."""

from __future__ import annotations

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


def user(user: Subparsers) -> None:
    """Add the commands of `skep user`."""
    text = "create a user, and the file with which that person gets access"
    create = command(user, "create", "user.create", text, target)
    text = "viewers only read, deployers change stacks, admins do everything"
    create.choice("--role", "viewer|deployer|admin", text, required=True)
    text = "limit the user to matching stacks, such as 'shop-*' (default: all)"
    create.values("--stacks", "PATTERN", text)
    text = "of these stacks' images, let a deployer push matching ones only, such as 'shop/*'"
    create.values("--images", "PATTERN", text)
    command(user, "ls", "user.ls", "list users", listing, target, stale)
    rm = command(user, "rm", "user.rm", "remove users, and close their connections", target)
    rm.refs("NAME", name="names")
    text = "create a new file for a user, and revoke the earlier ones"
    rotate = command(user, "rotate", "user.rotate", text, target)
    for each in (create, rotate):
        each.argument("name", "NAME")
        each.value("--file", "FILE", "the file to write (default: NAME.skep in this folder)")
    limit = command(user, "limit", "user.limit", "change what a user may have at a time", target)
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
    command(user, "renew", "user.renew", text, target)


def audit(audit: Parser) -> None:
    """Add the options of `skep audit`."""
    stale(target(listing(audit)))
    filtered(audit, "user= call= subject= refused=true|false")
    audit.switch("--follow", "keep printing new calls")
    audit.value("-n --tail", "N", "print only the newest N", type=count)


def context(context: Subparsers) -> None:
    """Add the commands of `skep context`."""
    command(context, "ls", "context.ls", "list contexts", listing)
    create = command(context, "create", "context.create", "create a context")
    create.argument("name", "CONTEXT")
    create.value("--managers-address", "HOST:PORT,...", required=True)
    bring = command(context, "import", "context.bring", "create a context from a user's file")
    bring.argument("file", "FILE", "a file of 'skep user create'")
    bring.argument("name", "NAME", "default: the file's name", nargs="?")
    text = "write a file with which another machine gets the same context"
    give = command(context, "export", "context.give", text)
    give.argument("name", "CONTEXT")
    give.value("--file", "FILE", "default: CONTEXT.skep in this folder")
    use = command(context, "use", "context.use", "choose the cluster for later commands")
    use.argument("name", "CONTEXT", "'default' is the local cluster")
    text = "show which cluster commands use, and why"
    command(context, "show", "context.show", text, target, report)
    text = "print what $DOCKER_HOST is to be, for Docker's tools to manage the cluster"
    command(context, "docker-host", "context.docker_host", text, target)
    command(context, "rm", "context.rm", "remove contexts").refs("CONTEXT", name="names")


def completion(completion: Parser) -> None:
    """Add the options of `skep completion`."""
    completion.add_argument("shell", choices=("bash", "zsh", "fish"))
