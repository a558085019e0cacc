"""Machines as nodes of a cluster: `skep init`, `join`, `leave`, `join-token`, `ca`, `machine` and
`node`."""

from __future__ import annotations

from skep.cli.parser.options import (
    ANY_BUT_LABELS,
    PRETTY,
    Parser,
    Subparsers,
    command,
    count,
    details,
    filtered,
    listing,
    of_tasks,
    seconds,
    stale,
    target,
    waiting,
)


def init(init: Parser) -> None:
    """Add the options of `skep init`."""
    _describes_node(init)
    text = "where networks without a subnet get theirs from (default: 10.0.0.0/8)"
    init.values("--default-addr-pool", "CIDR", text)
    init.value("--default-addr-pool-mask-length", "BITS", "of each (default: 24)", type=count)
    text = "lifetime of nodes' certificates, which renew automatically (default: 2160h)"
    init.value("--cert-expiry", "DURATION", text, type=seconds)
    init.switch("--storage", "store shared volumes on this machine, and on others that join")
    init.switch("--autolock", "require an unlock key when managers restart; prints the key")
    init.value("--restore", "FILE", "start with the database of a backup: 'skep cluster backup'")
    init.value("--passphrase-file", "FILE", "the backup's passphrase; '-' is stdin (default: ask)")


def join(join: Parser) -> None:
    """Add the options of `skep join`."""
    text = "from 'skep join-token worker' on a manager; '-' reads it from stdin"
    join.argument("token", "TOKEN", text)
    join.argument("address", "HOST[:PORT]", "the address of any manager")
    _describes_node(join)


def leave(leave: Parser) -> None:
    """Add the options of `skep leave`."""
    text = "even if it is the last manager, runs a job, or reaches no manager"
    leave.switch("-f --force", text)


def join_token(token: Parser) -> None:
    """Add the options of `skep join-token`."""
    target(token).add_argument("role", choices=("worker", "manager"))
    token.switch("--rotate", "create a new token and revoke the old one")
    text = (
        "the same, for a token that ends after this time, such as 24h, as later ones do; 0: never"
    )
    token.value("--expires", "DURATION", text, type=seconds)
    token.switch("-q --quiet", "print only the token")


def authority(ca: Subparsers) -> None:
    """Add the commands of `skep ca`."""
    command(ca, "ls", "machine.authority", "show the root certificate", target)
    text = "replace the root certificate without downtime"
    rotate = command(ca, "rotate", "machine.rotate", text, target, waiting)
    rotate.switch("-f --force", "wait no longer for nodes that are down: they must join again")
    rotate.set_defaults(timeout=300.0)


def _describes_node(command: Parser) -> None:
    """The node's name, its addresses, and whether it takes tasks."""
    command.value("--name", "NAME", "the node's name (default: the hostname)")
    for name, text in (
        ("advertise", "by which other nodes reach this one (default: by the routes to them)"),
        ("listen", "that a manager binds (default: --advertise-addr)"),
        ("data-path", "for traffic between tasks (default: --advertise-addr)"),
    ):
        command.value(f"--{name}-addr", "IP|INTERFACE", f"the address {text}", default="")
    text = "whether the node takes tasks (default: active)"
    command.choice("--availability", "active|pause|drain", text, default="active")
    command.set_defaults(managers_address=None, context=None, cluster=None)


def machine(machine: Subparsers) -> None:
    """Add the commands of `skep remote`."""
    add = command(machine, "add", "remote.add", "join a machine over SSH", target)
    add.argument("machine", "USER@HOST", "root, or a user who may use sudo")
    _role(add)
    add.value("--package", "FILE", "Skep's Debian package, which is installed if it is missing")
    add.value("--name", "NAME", "the node's name (default: the hostname)")
    add.value("-p --port", "N", "the port of SSH (default: 22)", type=count)
    add.value("-i --identity-file", "KEY", "the key to log in with (default: as ssh does)")
    add.switch("-y --yes", "accept an unknown host key")
    text = "print user data with which new virtual machines join when they first boot"
    cloud = command(machine, "cloud-init", "remote.cloud_init", text, target)
    _role(cloud)
    cloud.value(
        "--package-url",
        "URL",
        "where to download Skep's Debian package; #sha256=DIGEST at its end is verified (default: "
        "the image has Skep)",
    )


def _role(command: Parser) -> None:
    command.choice("--role", "worker|manager", "default: worker", default="worker")


# Each service moves its tasks by its update policy; this is for several of them with a minute each.
DRAIN_TIMEOUT_S = 300.0


def node(node: Subparsers) -> None:
    """Add the commands of `skep node`."""
    ls = command(node, "ls", "node.ls", "list nodes", listing, target, stale)
    filtered(ls, "name= id= label= role=manager|worker", ANY_BUT_LABELS)
    inspect = command(node, "inspect", "node.inspect", "show whole nodes", target, details)
    inspect.switch("--pretty", PRETTY)
    ps = command(node, "ps", "node.ps", "list the tasks of nodes", listing, target, of_tasks)
    ps.refs("NODE")
    ps.switch("-a --all", "include ended tasks")
    update = command(node, "update", "node.update", "change nodes", target)
    update.refs("NODE")
    update.choice("--availability", "active|pause|drain")
    update.values("--label-add", "KEY=VALUE")
    update.values("--label-rm", "KEY")
    text = "with drain: how long running jobs may take to end (default: 1h; 0: stop them now)"
    update.value("--job-deadline", "DURATION", text, dest="job_deadline_s", type=seconds)
    update.switch("--wait", "with drain: wait until no tasks are left on them")
    text = f"how long --wait waits (default: {DRAIN_TIMEOUT_S:g}s, and for jobs their deadline)"
    update.value("--timeout", "DURATION", text, dest="wait_s", type=seconds)
    rm = command(node, "rm", "node.rm", "remove nodes that are down permanently", target)
    rm.refs("NODE")
    rm.switch("-f --force", "also nodes that aren't down")
    for name, text in (
        ("promote", "make nodes managers as well; their tasks keep running"),
        ("demote", "make managers workers only; their tasks keep running"),
    ):
        command(node, name, f"node.{name}", text, target, waiting).refs("NODE")
    _add_duplicates(node)
    _add_setup(node)


def _add_duplicates(node: Subparsers) -> None:
    text = "make a copy of a node the node, and lock out the original"
    accept = command(node, "accept-duplicate", "node.accept_duplicate", text, target)
    text = "delete the record of a copy of a node"
    dismiss = command(node, "dismiss-duplicate", "node.dismiss_duplicate", text, target)
    for parser in (accept, dismiss):
        parser.argument("ref", "NODE")
        text = "its address or ID; optional if there is only one"
        parser.argument("duplicate", "DUPLICATE", text, nargs="?", default="")
    accept.switch("-f --force", "even if the node stores shared volumes")


def _add_setup(node: Subparsers) -> None:
    text = "configure this machine's Docker to run Skep's containers"
    docker = command(node, "setup-docker", "nodesetup.setup", text)
    text = "where to install the runtime (default: /usr/local/lib/skep)"
    docker.value("--folder", "FOLDER", text)
    text = "dockerd's configuration (default: /etc/docker/daemon.json)"
    docker.value("--daemon-file", "FILE", text)
    docker.value("--pid-file", "FILE", "dockerd's pid (default: /var/run/docker.pid)")
    docker.switch("--no-reload", "don't reload a running dockerd")
    text = "configure this machine's Podman to run Skep's containers"
    podman = command(node, "setup-podman", "nodesetup.setup_podman", text)
    text = "the configuration to write (default: /etc/containers/containers.conf.d/skep.conf)"
    podman.value("--config-file", "FILE", text)
