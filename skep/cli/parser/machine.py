"""Machines as nodes of a cluster: `skep init`, `join`, `leave`, `join-token`, `ca`, `machine` and
`node`."""

from __future__ import annotations

from skep.cli.options import (
    ClusterOptions,
    FilterOptions,
    InspectOptions,
    ListOptions,
    Options,
    StaleOptions,
    TimedWaitOptions,
)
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


class NodeSetupOptions(ClusterOptions):
    """Options shared by `skep init` and `skep join`."""

    name: str | None
    advertise_addr: str
    listen_addr: str
    data_path_addr: str
    availability: str


class InitOptions(NodeSetupOptions):
    """Options for `skep init`."""

    default_addr_pool: list[str]
    default_addr_pool_mask_length: int | None
    cert_expiry: float | None
    storage: bool
    autolock: bool
    restore: str | None
    passphrase_file: str | None


def init(init: Parser) -> None:
    """Add the options of `skep init`."""
    init.options_type = InitOptions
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


class JoinOptions(NodeSetupOptions):
    """Options for `skep join`."""

    token: str
    address: str


def join(join: Parser) -> None:
    """Add the options of `skep join`."""
    join.options_type = JoinOptions
    text = "from 'skep join-token worker' on a manager; '-' reads it from stdin"
    join.argument("token", "TOKEN", text)
    join.argument("address", "HOST[:PORT]", "the address of any manager")
    _describes_node(join)


class LeaveOptions(Options):
    """Options for `skep leave`."""

    force: bool


def leave(leave: Parser) -> None:
    """Add the options of `skep leave`."""
    leave.options_type = LeaveOptions
    text = "even if it is the last manager, runs a job, or reaches no manager"
    leave.switch("-f --force", text)


class JoinTokenOptions(ClusterOptions):
    """Options for `skep join-token`."""

    role: str
    rotate: bool
    expires: float | None
    quiet: bool


def join_token(token: Parser) -> None:
    """Add the options of `skep join-token`."""
    token.options_type = JoinTokenOptions
    target(token).add_argument("role", choices=("worker", "manager"))
    token.switch("--rotate", "create a new token and revoke the old one")
    text = (
        "the same, for a token that ends after this time, such as 24h, as later ones do; 0: never"
    )
    token.value("--expires", "DURATION", text, type=seconds)
    token.switch("-q --quiet", "print only the token")


class CAListOptions(ClusterOptions):
    """Options for `skep ca ls`."""


class CARotateOptions(ClusterOptions, TimedWaitOptions):
    """Options for `skep ca rotate`."""

    force: bool


def authority(ca: Subparsers) -> None:
    """Add the commands of `skep ca`."""
    command(ca, "ls", "machine.authority", CAListOptions, "show the root certificate", target)
    text = "replace the root certificate without downtime"
    rotate = command(ca, "rotate", "machine.rotate", CARotateOptions, text, target, waiting)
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


class MachineAddOptions(ClusterOptions):
    """Options for `skep machine add`."""

    machine: str
    role: str
    package: str | None
    name: str | None
    port: int | None
    identity_file: str | None
    yes: bool


class MachineCloudInitOptions(ClusterOptions):
    """Options for `skep machine cloud-init`."""

    role: str
    package_url: str | None


def machine(machine: Subparsers) -> None:
    """Add the commands of `skep remote`."""
    add = command(
        machine, "add", "remote.add", MachineAddOptions, "join a machine over SSH", target
    )
    add.argument("machine", "USER@HOST", "root, or a user who may use sudo")
    _role(add)
    add.value("--package", "FILE", "Skep's Debian package, which is installed if it is missing")
    add.value("--name", "NAME", "the node's name (default: the hostname)")
    add.value("-p --port", "N", "the port of SSH (default: 22)", type=count)
    add.value("-i --identity-file", "KEY", "the key to log in with (default: as ssh does)")
    add.switch("-y --yes", "accept an unknown host key")
    text = "print user data with which new virtual machines join when they first boot"
    cloud = command(
        machine, "cloud-init", "remote.cloud_init", MachineCloudInitOptions, text, target
    )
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


class NodeListOptions(ClusterOptions, ListOptions, FilterOptions, StaleOptions):
    """Options for `skep node ls`."""


class NodeInspectOptions(InspectOptions):
    """Options for `skep node inspect`."""


class NodeTasksOptions(ClusterOptions, ListOptions, FilterOptions):
    """Options for `skep node ps`."""

    refs: list[str]
    all: bool


class NodeUpdateOptions(ClusterOptions):
    """Options for `skep node update`."""

    refs: list[str]
    availability: str | None
    label_add: list[str]
    label_rm: list[str]
    job_deadline_s: float | None
    wait: bool
    wait_s: float | None


class NodeRemoveOptions(ClusterOptions):
    """Options for `skep node rm`."""

    refs: list[str]
    force: bool


class NodeRoleOptions(ClusterOptions, TimedWaitOptions):
    """Options for `skep node promote` and `skep node demote`."""

    refs: list[str]


def node(node: Subparsers) -> None:
    """Add the commands of `skep node`."""
    ls = command(node, "ls", "node.ls", NodeListOptions, "list nodes", listing, target, stale)
    filtered(ls, "name= id= label= role=manager|worker", ANY_BUT_LABELS)
    inspect = command(
        node, "inspect", "node.inspect", NodeInspectOptions, "show whole nodes", target, details
    )
    inspect.switch("--pretty", PRETTY)
    ps = command(
        node,
        "ps",
        "node.ps",
        NodeTasksOptions,
        "list the tasks of nodes",
        listing,
        target,
        of_tasks,
    )
    ps.refs("NODE")
    ps.switch("-a --all", "include ended tasks")
    update = command(node, "update", "node.update", NodeUpdateOptions, "change nodes", target)
    update.refs("NODE")
    update.choice("--availability", "active|pause|drain")
    update.values("--label-add", "KEY=VALUE")
    update.values("--label-rm", "KEY")
    text = "with drain: how long running jobs may take to end (default: 1h; 0: stop them now)"
    update.value("--job-deadline", "DURATION", text, dest="job_deadline_s", type=seconds)
    update.switch("--wait", "with drain: wait until no tasks are left on them")
    text = f"how long --wait waits (default: {DRAIN_TIMEOUT_S:g}s, and for jobs their deadline)"
    update.value("--timeout", "DURATION", text, dest="wait_s", type=seconds)
    rm = command(
        node, "rm", "node.rm", NodeRemoveOptions, "remove nodes that are down permanently", target
    )
    rm.refs("NODE")
    rm.switch("-f --force", "also nodes that aren't down")
    for name, text in (
        ("promote", "make nodes managers as well; their tasks keep running"),
        ("demote", "make managers workers only; their tasks keep running"),
    ):
        command(node, name, f"node.{name}", NodeRoleOptions, text, target, waiting).refs("NODE")
    _add_duplicates(node)
    _add_setup(node)


class NodeAcceptDuplicateOptions(ClusterOptions):
    """Options for `skep node accept-duplicate`."""

    ref: str
    duplicate: str
    force: bool


class NodeDismissDuplicateOptions(ClusterOptions):
    """Options for `skep node dismiss-duplicate`."""

    ref: str
    duplicate: str


def _add_duplicates(node: Subparsers) -> None:
    text = "make a copy of a node the node, and lock out the original"
    accept = command(
        node, "accept-duplicate", "node.accept_duplicate", NodeAcceptDuplicateOptions, text, target
    )
    text = "delete the record of a copy of a node"
    dismiss = command(
        node,
        "dismiss-duplicate",
        "node.dismiss_duplicate",
        NodeDismissDuplicateOptions,
        text,
        target,
    )
    for parser in (accept, dismiss):
        parser.argument("ref", "NODE")
        text = "its address or ID; optional if there is only one"
        parser.argument("duplicate", "DUPLICATE", text, nargs="?", default="")
    accept.switch("-f --force", "even if the node stores shared volumes")


class NodeSetupDockerOptions(Options):
    """Options for `skep node setup-docker`."""

    folder: str | None
    daemon_file: str | None
    pid_file: str | None
    no_reload: bool


class NodeSetupPodmanOptions(Options):
    """Options for `skep node setup-podman`."""

    config_file: str | None


def _add_setup(node: Subparsers) -> None:
    text = "configure this machine's Docker to run Skep's containers"
    docker = command(node, "setup-docker", "nodesetup.setup", NodeSetupDockerOptions, text)
    text = "where to install the runtime (default: /usr/local/lib/skep)"
    docker.value("--folder", "FOLDER", text)
    text = "dockerd's configuration (default: /etc/docker/daemon.json)"
    docker.value("--daemon-file", "FILE", text)
    docker.value("--pid-file", "FILE", "dockerd's pid (default: /var/run/docker.pid)")
    docker.switch("--no-reload", "don't reload a running dockerd")
    text = "configure this machine's Podman to run Skep's containers"
    podman = command(node, "setup-podman", "nodesetup.setup_podman", NodeSetupPodmanOptions, text)
    text = "the configuration to write (default: /etc/containers/containers.conf.d/skep.conf)"
    podman.value("--config-file", "FILE", text)
