"""Flags for `skep local`, `cluster`, `unlock` and `upgrade`."""

from __future__ import annotations

import argparse

from skep.cli.options import (
    ClusterOptions,
    ListOptions,
    LocalClusterOptions,
    TimedWaitOptions,
)
from skep.cli.parser.disaster_recovery import RecoveryOptions, add_resume_command, recovery_flags
from skep.cli.parser.options import (
    Parser,
    Subparsers,
    command,
    count,
    key_flag,
    listing,
    local_name,
    node_timeout_flag,
    remote_target,
    seconds,
    size,
    target,
    waiting,
)


class LocalStartOptions(LocalClusterOptions, TimedWaitOptions):
    """Options shared by the commands that start a local cluster."""

    managers: int | None
    workers: int | None
    plane: str | None
    engine: str | None
    docker_host: str | None
    autolock: bool
    vip: str
    ports: str
    watch: bool


class LocalUpOptions(LocalStartOptions):
    """Options for `skep local up`."""

    file: str | None


class LocalDownOptions(LocalClusterOptions):
    """Options for `skep local down`."""


class LocalListOptions(ListOptions, LocalClusterOptions):
    """Options for `skep local ls`."""


class LocalProcessOptions(LocalClusterOptions):
    """Options for `skep local start`."""

    names: list[str]


class LocalStopOptions(LocalProcessOptions):
    """Options for `skep local stop`."""

    force: bool
    prune: bool


def local(local: Subparsers) -> None:
    """Add the commands of `skep local`."""
    text = "start a local cluster, and optionally deploy a stack"
    up = command(local, "up", "local_cluster.up", LocalUpOptions, text, waiting)
    up.argument("file", "FILE", "stack file to deploy", nargs="?")
    add_local_cluster_flags(up)
    up.switch("--watch", "stay in the foreground and show the 'skep top --all' dashboard")
    text = "stop a local cluster and delete all of its data"
    command(local, "down", "local_cluster.down", LocalDownOptions, text, local_name)
    command(
        local,
        "ls",
        "local.ls",
        LocalListOptions,
        "list the processes of a local cluster",
        listing,
        local_name,
    )
    for name, text in (
        ("start", "start stopped processes"),
        ("stop", "stop processes with SIGTERM; their tasks keep running"),
    ):
        options = LocalStopOptions if name == "stop" else LocalProcessOptions
        parser = command(local, name, f"local.{name}", options, text, local_name)
        parser.refs(
            "NAME",
            "process name, such as m1, w1.agent or w1.netproxy; w1 selects both of its processes",
            "names",
        )
        if name == "stop":
            parser.switch("-f --force", "use SIGKILL instead, to simulate a crash")
            text = (
                "also remove the kernel state of the stopped netproxies, unless tasks still use it"
            )
            parser.switch("--prune", text)


def add_local_cluster_flags(command: Parser) -> None:
    """Add the flags of commands that start a local cluster."""
    command.value("--managers", "N", "number of managers (default: 3)", type=count)
    command.value("--workers", "N", "number of workers (default: 3)", type=count)
    command.choice("--plane", "relay|kernel", "data plane to use (default: relay)")
    command.choice(
        "--engine",
        "process|docker",
        "default engine for services that do not specify one; with docker, nodes can also run "
        "containers (default: process)",
    )
    command.value(
        "--docker-host",
        "unix://SOCKET",
        "Docker or Podman engine shared by the nodes (default: $DOCKER_HOST, then "
        "unix:///var/run/docker.sock, then unix:///run/podman/podman.sock)",
    )
    command.switch("--autolock", "require an unlock key when managers restart")
    # Hidden flags for testing the nftables fallback on machines that support BPF.
    command.choice("--vip", "auto|bpf|nft", argparse.SUPPRESS, default="auto")
    command.choice("--ports", "auto|bpf|nft", argparse.SUPPRESS, default="auto")
    local_name(command)


class ClusterStatusOptions(ClusterOptions, ListOptions):
    """Options for `skep cluster status`."""


class ClusterUpdateOptions(ClusterOptions):
    """Options for `skep cluster update`."""

    name: str | None
    processes: str | None
    node_timeout_s: float | None
    ingress_subnet: str | None
    mesh_mtu: int | None
    allow_published: str | None
    autolock: bool | None
    image_checks: bool | None
    public_listeners: bool | None
    log_max_age_s: float | None
    log_max_size: int | None
    storage: bool | None
    storage_node: list[str]
    replace_after: float | None


class ClusterTransferLeaderOptions(ClusterOptions):
    """Options for `skep cluster transfer-leader`."""

    manager: str | None


class UnlockKeyOptions(ClusterOptions):
    """Options for `skep cluster unlock-key`."""

    rotate: bool
    quiet: bool


class ClusterRecoverOptions(LocalClusterOptions):
    """Options for `skep cluster force-new`."""

    manager: str | None
    config: str | None
    yes: bool
    key_file: str | None


def cluster(cluster: Subparsers) -> None:
    """Add the commands of `skep cluster`."""
    command(
        cluster,
        "status",
        "manager.show_status",
        ClusterStatusOptions,
        "show the status of each manager, and of the shared storage",
        listing,
        target,
    )
    update = command(
        cluster,
        "update",
        "manager.update",
        ClusterUpdateOptions,
        "update cluster settings",
        target,
    )
    update.value("--name", "NAME", "the name that commands print before they change the cluster")
    text = "who can run services as host processes, without a container"
    update.choice("--processes", "deployers|admins|off", text)
    node_timeout_flag(update)
    text = "move the ingress network, which interrupts published ports; auto selects a free subnet"
    update.value("--ingress-subnet", "CIDR|auto", text)
    update.value("--mesh-mtu", "BYTES", "MTU of the mesh's tunnel, a multiple of 16", type=count)
    text = (
        "who can connect to published ports, besides nodes and tasks: a list of networks, and of "
        "ports that stay open to everyone, such as 203.0.113.0/24,25 (default: all)"
    )
    update.value("--allow-published", "LIST|all|none", text)
    text = "how long nodes retain the logs of removed tasks (default: 7d); 0 retains none"
    update.value("--log-max-age", "DURATION", text, dest="log_max_age_s", type=seconds)
    text = "disk space for retained logs on each node (default: 1G); 0 retains none"
    update.value("--log-max-size", "SIZE", text, type=size)
    _add_feature_flags(update)
    text = "transfer leadership to another manager"
    transfer = command(
        cluster, "transfer-leader", "manager.transfer", ClusterTransferLeaderOptions, text, target
    )
    text = "manager to become the leader (default: the most up-to-date manager)"
    transfer.argument("manager", "MANAGER", text, nargs="?")
    key = command(
        cluster, "unlock-key", "autolock.show", UnlockKeyOptions, "print the unlock key", target
    )
    key.switch("--rotate", "rotate the unlock key")
    key.switch("-q --quiet", "only print the key")
    _add_backups(cluster)
    text = "make one manager the only member, after the quorum is permanently lost"
    recover = command(cluster, "force-new", "quorum_recovery.recover", ClusterRecoverOptions, text)
    recover.argument(
        "manager", "MANAGER", "manager of the local cluster to recover from", nargs="?"
    )
    recover.value(
        "--config", "manager.json", "configuration file of the stopped manager to recover from"
    )
    recover.switch("-y --yes", "do not prompt for confirmation")
    key_flag(recover, "the unlock key")
    local_name(recover)


def _add_feature_flags(update: Parser) -> None:
    text = "require an unlock key when managers restart; --autolock=false disables this"
    update.add_argument("--autolock", action="store_true", default=None, help=text)
    text = "check registries for newer images (default); --image-checks=false disables this"
    update.add_argument("--image-checks", action="store_true", default=None, help=text)
    text = "serve the web UI and the Docker API on public addresses; =false disables this"
    update.add_argument("--public-listeners", action="store_true", default=None, help=text)
    text = "enable shared volumes on nodes that have GlusterFS, or change where they are stored"
    update.add_argument("--storage", action="store_true", default=None, help=text)
    text = "with --storage, a node that can store shared volumes; can be repeated (default: all)"
    update.values("--storage-node", "NODE", text)
    text = "with --storage, how long a storage node can be down until it is replaced (default: 15m)"
    update.value("--replace-after", "DURATION", text, type=seconds)


class ClusterExportOptions(ClusterOptions):
    """Options for `skep cluster export`."""

    file: str
    unencrypted: bool
    overwrite: bool
    key_file: str | None


class ClusterRestoreOptions(LocalStartOptions, RecoveryOptions):
    """Options for `skep cluster restore`."""

    source: str | None
    config: str | None
    dry_run: bool
    context: str | None
    managers_address: str | None


def _add_backups(cluster: Subparsers) -> None:
    text = "save the cluster's database to a backup file"
    export = command(cluster, "export", "cluster_backup.create", ClusterExportOptions, text, target)
    export.argument("file", "FILE", "file to write, or '-' for stdout")
    export.switch("--unencrypted", "do not encrypt the backup, which contains all secrets")
    export.switch("--overwrite", "overwrite the file if it exists")
    key_flag(export, "the encryption passphrase")
    text = "create a new cluster from a backup, or continue a restore that is in progress"
    restore = command(
        cluster, "restore", "cluster_restore.restore", ClusterRestoreOptions, text, waiting
    )
    text = (
        "backup file, or the URL of a backup destination; omit it to follow the restore in "
        "progress and retry its failed steps"
    )
    restore.argument("source", "FILE|URL", text, nargs="?")
    restore.switch("--dry-run", "only verify the backup, and summarize its contents")
    text = (
        "restore to a new, never-started manager with this configuration file, instead of to a "
        "local cluster"
    )
    restore.value("--config", "manager.json", text)
    add_local_cluster_flags(restore)
    remote_target(restore)
    recovery_flags(restore)
    restore.set_defaults(watch=False, cluster="")
    restore.epilog = "To restore a cluster on this machine as a node, use 'skep init --restore'."
    add_resume_command(cluster)


class UnlockOptions(LocalClusterOptions):
    """Options for `skep unlock`."""

    config: str | None
    key_file: str | None


def unlock(unlock: Parser) -> None:
    """Add the options of `skep unlock`."""
    unlock.options_type = UnlockOptions
    unlock.value(
        "--config",
        "manager.json",
        "configuration file of the manager to unlock (default: all managers of the local cluster, "
        "then /etc/skep/manager.json)",
    )
    key_flag(unlock, "the unlock key")
    local_name(unlock)


class UpgradeOptions(ClusterOptions):
    """Options for `skep upgrade`."""

    files: list[str]
    package: list[str]
    all: bool
    nodes: list[str]
    timeout_s: float | None


def upgrade(upgrade: Parser) -> None:
    """Add the options of `skep upgrade`."""
    upgrade.options_type = UpgradeOptions
    text = (
        "Skep Debian packages, one per architecture (default: servers that the context reaches "
        "over SSH build them from this client's clone)"
    )
    target(upgrade).argument("files", "FILE", text, nargs="*")
    upgrade.values("--package", "FILE", "same as FILE; can be repeated")
    upgrade.switch("--all", "upgrade all nodes, one at a time")
    upgrade.values("--node", "NODE", "node to upgrade; can be repeated", dest="nodes")
    text = "how long a node may take to receive the package, and then to install it (default: 15m)"
    upgrade.value("--timeout", "DURATION", text, dest="timeout_s", type=seconds)
