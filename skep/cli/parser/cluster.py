"""Clusters and their managers: `skep up`, `down`, `local`, `cluster`, `manager`, `autolock`,
`unlock` and `upgrade`."""

from __future__ import annotations

import argparse

from skep.cli.options import (
    ClusterOptions,
    ListOptions,
    LocalClusterOptions,
    Options,
    TimedWaitOptions,
)
from skep.cli.parser.options import (
    Parser,
    Subparsers,
    command,
    count,
    listing,
    local_name,
    seconds,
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


class UpOptions(LocalStartOptions):
    """Options for `skep up`."""

    file: str | None


def up(up: Parser) -> None:
    """Add the options of `skep up`."""
    up.options_type = UpOptions
    waiting(up)
    up.argument("file", "FILE", "a stack file to deploy", nargs="?")
    shapes(up)
    up.switch("--watch", "keep running, and show the board of 'skep top'")


class DownOptions(LocalClusterOptions):
    """Options for `skep down`."""


def down(down: Parser) -> None:
    """Add the options of `skep down`."""
    down.options_type = DownOptions
    local_name(down)


class LocalListOptions(ListOptions, LocalClusterOptions):
    """Options for `skep local ls`."""


class LocalProcessOptions(LocalClusterOptions):
    """Options for `skep local start`, `skep local stop`, and `skep local kill`."""

    names: list[str]


class LocalCleanOptions(LocalClusterOptions):
    """Options for `skep local clean`."""

    refs: list[str]
    all: bool
    yes: bool


def local(local: Subparsers) -> None:
    """Add the commands of `skep local`."""
    command(local, "ls", "local.ls", LocalListOptions, "list its processes", listing, local_name)
    for name, text in (
        ("start", "start processes that don't run"),
        ("stop", "stop processes by SIGTERM; their tasks keep running"),
        ("kill", "kill processes by SIGKILL; their tasks keep running"),
    ):
        acts = command(local, name, f"local.{name}", LocalProcessOptions, text, local_name)
        acts.refs("NAME", "m1, w1.agent, w1.netproxy; w1 means both", "names")
    text = "remove what a stopped local node left in the kernel"
    clean = command(local, "clean", "nodesetup.clean", LocalCleanOptions, text, local_name)
    clean.argument("refs", "NODE", "a node of the local cluster, such as w1", nargs="*")
    clean.switch("--all", "all nodes of the local cluster")
    clean.switch("-y --yes", "do it (default: only list what would be removed)")


def shapes(command: Parser) -> None:
    """Options of commands that start a cluster on this machine."""
    command.value("--managers", "N", "default: 3", type=count)
    command.value("--workers", "N", "default: 3", type=count)
    command.choice("--plane", "relay|kernel", "the data plane (default: relay)")
    command.choice(
        "--engine",
        "process|docker",
        "the engine of services whose stack file names none; with docker, nodes can run containers "
        "as well (default: process)",
    )
    command.value(
        "--docker-host",
        "unix://SOCKET",
        "the Docker or Podman engine that the nodes share (default: $DOCKER_HOST, then "
        "unix:///var/run/docker.sock, then unix:///run/podman/podman.sock)",
    )
    command.switch("--autolock", "require an unlock key when managers restart")
    # For tests of the fallback on machines that have BPF.
    command.choice("--vip", "auto|bpf|nft", argparse.SUPPRESS, default="auto")
    command.choice("--ports", "auto|bpf|nft", argparse.SUPPRESS, default="auto")
    local_name(command)


class ClusterStatusOptions(ClusterOptions, ListOptions):
    """Options for `skep cluster status`."""


class ClusterUpdateOptions(ClusterOptions):
    """Options for `skep cluster update`."""

    processes: str


class ClusterTransferLeaderOptions(ClusterOptions):
    """Options for `skep cluster transfer-leader`."""

    manager: str | None


class AutolockOptions(ClusterOptions):
    """Options for `skep cluster autolock`."""

    state: str


class UnlockKeyOptions(ClusterOptions):
    """Options for `skep cluster unlock-key`."""

    rotate: bool
    quiet: bool


class ClusterRecoverOptions(LocalClusterOptions):
    """Options for `skep cluster recover`."""

    manager: str | None
    config: str | None
    yes: bool
    unlock_key_file: str | None


def cluster(cluster: Subparsers) -> None:
    """Add the commands of `skep cluster`."""
    command(
        cluster,
        "status",
        "manager.show_status",
        ClusterStatusOptions,
        "show the state of each manager",
        listing,
        target,
    )
    update = command(
        cluster,
        "update",
        "manager.update",
        ClusterUpdateOptions,
        "change the cluster's settings",
        target,
    )
    text = "who may run programs of the nodes, without a container"
    update.choice("--processes", "deployers|admins|off", text, required=True)
    text = "transfer leadership to another manager"
    transfer = command(
        cluster, "transfer-leader", "manager.transfer", ClusterTransferLeaderOptions, text, target
    )
    text = "default: the one with the most recent database"
    transfer.argument("manager", "MANAGER", text, nargs="?")
    text = "require an unlock key when managers restart, or stop requiring it"
    lock = command(cluster, "autolock", "autolock.switch", AutolockOptions, text, target)
    lock.add_argument("state", choices=("on", "off"))
    key = command(
        cluster, "unlock-key", "autolock.show", UnlockKeyOptions, "print the unlock key", target
    )
    key.switch("--rotate", "replace the key first")
    key.switch("-q --quiet", "print only the key")
    _add_backups(cluster)
    text = "continue with a single manager after a majority is lost"
    recover = command(cluster, "recover", "recover.recover", ClusterRecoverOptions, text)
    recover.argument("manager", "MANAGER", "a manager of the local cluster", nargs="?")
    recover.value("--config", "manager.json", "the configuration of a stopped manager")
    recover.switch("-y --yes", "don't ask for confirmation")
    takes_key(recover)
    local_name(recover)


class ClusterBackupOptions(ClusterOptions):
    """Options for `skep cluster backup`."""

    file: str
    unencrypted: bool
    encrypt: bool
    overwrite: bool
    passphrase_file: str | None


class ClusterVerifyOptions(Options):
    """Options for `skep cluster verify`."""

    file: str
    passphrase_file: str | None


class ClusterRestoreOptions(LocalStartOptions):
    """Options for `skep cluster restore`."""

    file: str
    passphrase_file: str | None
    config: str | None


def _add_backups(cluster: Subparsers) -> None:
    backup = command(
        cluster,
        "backup",
        "backup.create",
        ClusterBackupOptions,
        "save the cluster's database to a file",
        target,
    )
    backup.argument("file", "FILE", "the file to write; '-' is stdout")
    backup.switch("--unencrypted", "don't encrypt it, although it contains all secrets")
    # The default, for scripts from before it was.
    backup.switch("--encrypt", argparse.SUPPRESS)
    backup.switch("--overwrite", "replace an existing file")
    text = "the passphrase to encrypt it; '-' is stdin (default: ask)"
    backup.value("--passphrase-file", "FILE", text)
    verify = command(cluster, "verify", "backup.verify", ClusterVerifyOptions, "verify a backup")
    text = "create a new cluster from a backup"
    restore = command(cluster, "restore", "restore.restore", ClusterRestoreOptions, text, waiting)
    for reads in (verify, restore):
        reads.argument("file", "FILE")
        text = "the backup's passphrase; '-' is stdin (default: ask)"
        reads.value("--passphrase-file", "FILE", text)
    text = "restore to this manager, which has never run, instead of a cluster on this machine"
    restore.value("--config", "manager.json", text)
    shapes(restore)
    restore.set_defaults(watch=False)


class ManagerAddOptions(ClusterOptions, TimedWaitOptions):
    """Options for `skep manager add`."""

    name: str | None


class ManagerRemoveOptions(ClusterOptions):
    """Options for `skep manager rm`."""

    refs: list[str]


def manager(manager: Subparsers) -> None:
    """Add the commands of `skep manager`."""
    text = "add a manager to a local cluster"
    add = command(manager, "add", "manager.add", ManagerAddOptions, text, target, waiting)
    add.argument("name", "NAME", "default: the next of m1, m2, ...", nargs="?")
    rm = command(
        manager, "rm", "manager.rm", ManagerRemoveOptions, "remove managers permanently", target
    )
    rm.refs("MANAGER", "a name, or a node's id")


class UnlockOptions(LocalClusterOptions):
    """Options for `skep unlock`."""

    config: str | None
    unlock_key_file: str | None


def unlock(unlock: Parser) -> None:
    """Add the options of `skep unlock`."""
    unlock.options_type = UnlockOptions
    unlock.value(
        "--config",
        "manager.json",
        "the configuration of the manager to unlock (default: all managers of the local cluster, "
        "then /etc/skep/manager.json)",
    )
    takes_key(unlock)
    local_name(unlock)


def takes_key(command: Parser) -> None:
    """The option of commands that may need the unlock key."""
    text = "a file with the unlock key; '-' is stdin (default: ask)"
    command.value("--unlock-key-file", "FILE", text)


# An installation takes half a minute on a small machine.
INSTALLATION_TIMEOUT_S = 300.0


class UpgradeOptions(ClusterOptions):
    """Options for `skep upgrade`."""

    files: list[str]
    all: bool
    nodes: list[str]
    timeout: float


def upgrade(upgrade: Parser) -> None:
    """Add the options of `skep upgrade`."""
    upgrade.options_type = UpgradeOptions
    target(upgrade).refs("FILE", "Debian packages of Skep, one per architecture", "files")
    upgrade.switch("--all", "upgrade all nodes, one after the other")
    upgrade.values("--node", "NODE", "upgrade this node", dest="nodes")
    text = f"how long to wait for each node (default: {INSTALLATION_TIMEOUT_S:g}s)"
    upgrade.value("--timeout", "DURATION", text, type=seconds, default=INSTALLATION_TIMEOUT_S)
