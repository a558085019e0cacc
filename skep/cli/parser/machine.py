"""Flags for `skep init`, `join`, `leave`, `join-token`, `ca` and `node`."""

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
from skep.cli.parser.disaster_recovery import RecoveryOptions, recovery_flags
from skep.cli.parser.options import (
    ANY_BUT_LABELS,
    PRETTY,
    Parser,
    Subparsers,
    budget_override,
    command,
    count,
    details,
    filtered,
    listing,
    node_timeout,
    node_timeout_flag,
    retention_waiver,
    seconds,
    stale,
    target,
    task_filter,
    waiting,
)


class NodeSetupOptions(ClusterOptions):
    """Options shared by `skep init` and `skep join`."""

    name: str | None
    advertise_addr: str
    listen_addr: str
    data_path_addr: str
    public_addr: list[str]
    site: str
    availability: str


class SshOptions(Options):
    """Options of the commands that set up a machine over SSH."""

    machine: str | None
    package: str | None
    port: int | None
    identity_file: str | None
    yes: bool


def _add_ssh_flags(command: Parser, without_machine: str) -> None:
    text = f"SSH destination, as root or a user with sudo access; omit it for {without_machine}"
    command.argument("machine", "USER@HOST", text, nargs="?")
    text = "Skep Debian package to install (default: the server builds it from this client's clone)"
    command.value("--package", "FILE", text)
    command.value("-p --port", "N", "SSH port (default: 22)", type=count)
    command.value("-i --identity-file", "KEY", "SSH private key (default: the same keys as ssh)")
    text = "accept an unknown host key, install Docker and add firewall rules without prompting"
    command.switch("-y --yes", text)


class InitOptions(NodeSetupOptions, RecoveryOptions, SshOptions):
    """Options for `skep init`."""

    quiet: bool
    cluster_name: str | None
    default_addr_pool: list[str]
    default_addr_pool_mask_length: int | None
    cert_expiry: float | None
    node_timeout_s: float | None
    mesh: bool | None
    no_mesh: bool
    mesh_mtu: int | None
    wireguard_port: int | None
    storage: bool
    autolock: bool
    restore: str | None


def init(init: Parser) -> None:
    """Add the options of `skep init`."""
    init.options_type = InitOptions
    _add_ssh_flags(init, "this machine")
    init.switch("-q --quiet", "do not print how to add nodes")
    _add_node_flags(init)
    text = "the name that commands print before they change the cluster (default: the node's name)"
    init.value("--cluster-name", "NAME", text)
    text = "connect nodes over WireGuard, also behind NAT (default on a public address)"
    init.add_argument("--mesh", action="store_true", default=None, help=text)
    init.switch("--no-mesh", "do not encrypt traffic between tasks, even on a public address")
    text = "MTU of the mesh's tunnel, a multiple of 16 (default: 1360)"
    init.value("--mesh-mtu", "BYTES", text, type=count)
    text = "UDP port for WireGuard on all nodes, if a VPN already uses the default (default: 51820)"
    init.value("--wireguard-port", "PORT", text, type=count)
    text = "address pool for networks that do not specify a subnet (default: 10.0.0.0/8)"
    init.values("--default-addr-pool", "CIDR", text)
    init.value(
        "--default-addr-pool-mask-length",
        "BITS",
        "prefix length of the subnets allocated from the pool (default: 24)",
        type=count,
    )
    text = "validity period of node certificates, which are renewed automatically (default: 2160h)"
    init.value("--cert-expiry", "DURATION", text, type=seconds)
    node_timeout_flag(init)
    init.switch(
        "--storage", "enable shared volumes, stored on this machine and on machines that join"
    )
    init.switch("--autolock", "require an unlock key when managers restart, and print the key")
    text = "restore a cluster and its data from a backup destination, or its database from a file"
    init.value("--restore", "URL|FILE", text)
    recovery_flags(init)


class JoinOptions(NodeSetupOptions):
    """Options for `skep join`."""

    token: str
    address: str


def join(join: Parser) -> None:
    """Add the options of `skep join`."""
    join.options_type = JoinOptions
    text = "join token from 'skep join-token worker' on a manager, or '-' to read it from stdin"
    join.argument("token", "TOKEN", text)
    join.argument("address", "HOST[:PORT]", "address of any manager")
    _add_node_flags(join)


class LeaveOptions(Options):
    """Options for `skep leave`."""

    force: bool


def leave(leave: Parser) -> None:
    """Add the options of `skep leave`."""
    leave.options_type = LeaveOptions
    leave.epilog = (
        "To uninstall Skep, run this command and then remove the package: 'apt-get purge skep', "
        "or '/opt/skep/install purge' on systems without APT."
    )
    text = (
        "leave even if this node is the last manager, is running a job, cannot reach a manager, "
        "or would exceed a disruption budget; list anything that cannot be removed, and continue"
    )
    leave.switch("-f --force", text)


class JoinTokenOptions(ClusterOptions):
    """Options for `skep join-token`."""

    role: str
    rotate: bool
    expires: float | None
    quiet: bool
    format: str
    package: str | None
    public_addr: list[str]
    site: str


def join_token(token: Parser) -> None:
    """Add the options of `skep join-token`."""
    token.options_type = JoinTokenOptions
    target(token).add_argument("role", choices=("worker", "manager"))
    token.switch("--rotate", "create a new token and revoke the old one")
    text = (
        "rotate the token and set the lifetime of this and future tokens, such as 720h (initially "
        "24h); 0 disables expiration"
    )
    token.value("--expires", "DURATION", text, type=seconds)
    token.switch("-q --quiet", "only print the token")
    text = "print a command (default), or user data that joins a worker on first boot"
    token.choice("--format", "text|cloud-init", text, default="text")
    text = (
        "for cloud-init, the Skep Debian package to install; append #sha256=DIGEST to verify it "
        "(default: assume that the image includes Skep)"
    )
    token.value("--package", "URL", text)
    _add_mesh_flags(token)


class CAOptions(ClusterOptions, TimedWaitOptions):
    """Options for `skep ca`."""

    rotate: bool
    force: bool


def authority(ca: Parser) -> None:
    """Add the options of `skep ca`."""
    ca.options_type = CAOptions
    target(ca).switch("--rotate", "rotate the root CA certificate without downtime")
    text = "with --rotate, do not wait for nodes that are down; they will have to rejoin"
    ca.switch("-f --force", text)
    ca.switch("-d --detach", "exit immediately instead of waiting for the rotation")
    text = "how long to wait for the rotation (default: 5m)"
    ca.value("--timeout", "DURATION", text, type=seconds, default=300.0)


def _add_node_flags(command: Parser) -> None:
    """Add the flags for the node's name, addresses and availability."""
    command.value("--name", "NAME", "node name (default: the hostname)")
    for name, text in (
        ("advertise", "advertised to other nodes (default: detected from the routing table)"),
        ("listen", "that a manager listens on (default: --advertise-addr)"),
        ("data-path", "for traffic between tasks (default: --advertise-addr)"),
    ):
        command.value(f"--{name}-addr", "IP|INTERFACE", f"address {text}", default="")
    _add_mesh_flags(command)
    text = "availability of the node for tasks (default: active)"
    command.choice("--availability", "active|pause|drain", text, default="active")
    command.set_defaults(managers_address=None, context=None, cluster=None)


def _add_mesh_flags(command: Parser) -> None:
    text = (
        "in a mesh, the address and UDP port (default: 51820) at which all nodes can reach the "
        "node; repeat it to give both an IPv4 and an IPv6 address"
    )
    command.values("--public-addr", "IP[:PORT]", text)
    text = "in a mesh, connect directly to nodes with the same site, at their private addresses"
    command.value("--site", "NAME", text, default="")


class NodeAddOptions(ClusterOptions, SshOptions):
    """Options for `skep node add`."""

    role: str
    name: str | None
    public_addr: list[str]
    site: str


def _add_add(node: Subparsers) -> None:
    text = "add a machine over SSH, or a manager to a local cluster"
    add = command(node, "add", "remote.add", NodeAddOptions, text, target)
    _add_ssh_flags(add, "a local cluster")
    text = "role of the new node (default: worker)"
    add.choice("--role", "worker|manager", text, default="worker")
    add.value("--name", "NAME", "node name (default: the hostname, or the next of m1, m2, ...)")
    _add_mesh_flags(add)


# Each service moves its tasks according to its update policy. This allows for several services that
# take a minute each.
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
    node_timeout_s: float | None
    job_deadline_s: float | None
    ignore_budget: bool
    move_volumes: bool
    overwrite: bool
    no_retain: bool
    yes: bool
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
        node,
        "inspect",
        "node.inspect",
        NodeInspectOptions,
        "display detailed information on one or more nodes",
        target,
        details,
    )
    inspect.switch("--pretty", PRETTY)
    ps = command(
        node,
        "ps",
        "node.ps",
        NodeTasksOptions,
        "list the tasks running on one or more nodes",
        listing,
        target,
        task_filter,
    )
    ps.refs("NODE")
    ps.switch("-a --all", "include terminated tasks")
    update = command(
        node, "update", "node.update", NodeUpdateOptions, "update one or more nodes", target
    )
    update.refs("NODE")
    update.choice("--availability", "active|pause|drain", "availability of the node for tasks")
    update.values("--label-add", "KEY=VALUE", "add or update a node label")
    update.values("--label-rm", "KEY", "remove a node label")
    update.value(
        "--node-timeout",
        "DURATION|default",
        "how long the node may be silent before its tasks are replaced, from 6s to 10m",
        dest="node_timeout_s",
        type=_node_timeout_or_default,
    )
    text = (
        "when draining, how long running jobs have to finish (default: 1h; 0 stops them "
        "immediately)"
    )
    update.value("--job-deadline", "DURATION", text, dest="job_deadline_s", type=seconds)
    budget_override(update)
    update.switch("--move-volumes", "before draining, move local volumes to other nodes")
    update.switch("--overwrite", "with --move-volumes, replace old copies on the other nodes")
    retention_waiver(update)
    update.switch("-y --yes", "do not prompt if services cannot run on other nodes")
    update.switch("--wait", "when draining, wait until no tasks remain on the nodes")
    text = f"timeout for --wait (default: {DRAIN_TIMEOUT_S:g}s, plus the deadline of running jobs)"
    update.value("--timeout", "DURATION", text, dest="wait_s", type=seconds)
    _add_add(node)
    rm = command(
        node, "rm", "node.rm", NodeRemoveOptions, "permanently remove nodes that are down", target
    )
    rm.refs("NODE")
    rm.switch(
        "-f --force", "remove nodes even if they are not down, regardless of disruption budgets"
    )
    for name, text in (
        ("promote", "promote nodes to managers; their tasks keep running"),
        ("demote", "demote managers to workers, or remove the managers of a local cluster"),
    ):
        command(node, name, f"node.{name}", NodeRoleOptions, text, target, waiting).refs("NODE")
    _add_reboot(node)
    _add_rebalance(node)
    _add_duplicates(node)
    _add_setup(node)


class NodeRebootOptions(ClusterOptions):
    """Options for `skep node reboot`."""

    refs: list[str]
    all: bool
    yes: bool
    detach: bool
    timeout_s: float | None


def _add_reboot(node: Subparsers) -> None:
    text = "drain, reboot and restore nodes, one at a time"
    reboot = command(node, "reboot", "reboot.reboot", NodeRebootOptions, text, target)
    reboot.argument("refs", "NODE", "node name or ID", nargs="*")
    reboot.switch("--all", "reboot all nodes, starting with the workers")
    reboot.switch("-y --yes", "do not prompt if the quorum or a service will be interrupted")
    reboot.switch("-d --detach", "exit immediately instead of waiting")
    text = "how long a node may take to return, and then its services to recover (default: 15m)"
    reboot.value("--timeout", "DURATION", text, dest="timeout_s", type=seconds)


class NodeRebalanceOptions(ClusterOptions):
    """Options for `skep node rebalance`."""

    dry_run: bool
    detach: bool
    auto: str | None
    interval_s: float | None


def _add_rebalance(node: Subparsers) -> None:
    text = "move running tasks to less crowded nodes"
    parser = command(node, "rebalance", "rebalance.rebalance", NodeRebalanceOptions, text, target)
    parser.switch("--dry-run", "list the moves without making them")
    parser.switch("-d --detach", "exit immediately instead of waiting")
    parser.value("--auto", "MODE", "turn automatic rebalancing on or off", choices=("on", "off"))
    text = "minimum time between automatic moves (default: 1m)"
    parser.value("--interval", "DURATION", text, dest="interval_s", type=seconds)


class NodeDuplicateOptions(ClusterOptions):
    """Options for `skep node resolve-duplicate`."""

    ref: str
    duplicate: str
    keep: str
    force: bool


def _add_duplicates(node: Subparsers) -> None:
    text = "choose between a node and its clone"
    handler = "node.resolve_duplicate"
    resolve = command(node, "resolve-duplicate", handler, NodeDuplicateOptions, text, target)
    resolve.argument("ref", "NODE")
    text = "address or ID of the duplicate; optional if there is only one"
    resolve.argument("duplicate", "DUPLICATE", text, nargs="?", default="")
    text = (
        "'original' deletes the record of the duplicate; 'duplicate' makes it the node, with the "
        "data that it has, and locks out the original"
    )
    resolve.choice("--keep", "original|duplicate", text, required=True)
    resolve.switch("-f --force", "keep the duplicate even if the node stores shared volumes")


class NodeEngineOptions(Options):
    """Options for `skep node setup`."""

    engine: str | None
    config: str | None
    directory: str | None
    pid_file: str | None
    no_reload: bool


def _add_setup(node: Subparsers) -> None:
    text = "configure Docker or Podman on this machine to run Skep's containers"
    setup = command(node, "setup", "nodesetup.setup", NodeEngineOptions, text)
    text = "engine to configure (default: docker, unless only Podman is installed)"
    setup.choice("--engine", "docker|podman", text)
    text = (
        "the engine's configuration file (default: /etc/docker/daemon.json, or "
        "/etc/containers/containers.conf.d/skep.conf)"
    )
    setup.value("--config", "FILE", text)
    text = "directory to install Docker's runtime in (default: /usr/local/lib/skep)"
    setup.value("--to", "DIR", text, dest="directory")
    setup.value("--pid-file", "FILE", "dockerd PID file (default: /var/run/docker.pid)")
    setup.switch("--no-reload", "do not reload a running dockerd")


def _node_timeout_or_default(text: str) -> float:
    return 0.0 if text == "default" else node_timeout(text)
