"""`skep local clean`, `setup-docker` and `setup-podman`: what nodes leave on this machine, and what
they need of its container engine."""

from __future__ import annotations

import subprocess
from collections.abc import Sequence
from pathlib import Path

from skep.cli.errors import Exit, Failure
from skep.cli.parser.cluster import LocalCleanOptions
from skep.cli.parser.machine import NodeSetupDockerOptions, NodeSetupPodmanOptions
from skep.discovery import layout
from skep.discovery.layout import AGENT, Layout, this_machine
from skep.discovery.local import core, processes
from skep.localcluster import cluster as local
from skep.nodesetup import host
from skep.worker.engine.docker.adapters import setup as docker
from skep.worker.engine.docker.core.daemonfile import RUNTIME


def setup(options: NodeSetupDockerOptions) -> None:
    """Install the runtime, name it in dockerd's configuration, and have dockerd and this node's
    agent use it."""
    folder = Path(options.folder or docker.FOLDER).absolute()
    daemon_file = Path(options.daemon_file or docker.DAEMON_FILE).absolute()
    pid_file = Path(options.pid_file or docker.PID_FILE)
    try:
        written = docker.install(folder)
        for path in written:
            print(f"wrote {path}")
        if not written:
            print(f"{folder} has the runtime already")
        program = folder / docker.PROGRAM
        is_changed = docker.configure(daemon_file, program)
        if is_changed:
            print(f'{daemon_file}: runtime "{RUNTIME}" is {program} now')
        else:
            print(f'{daemon_file} has runtime "{RUNTIME}" already')
        _reload(pid_file, is_wanted=not options.no_reload)
        _offer_containers(this_machine())
    except PermissionError as error:
        raise _not_root(error) from None


def _offer_containers(of: Layout) -> None:
    """Have this machine's agent use Docker, if it is a node that was set up without it."""
    agent = layout.read(of.file(AGENT))
    if agent is None or agent["docker"]:
        return
    address = host.docker_address()
    if not address:
        print("this node runs no containers yet: start Docker, and then repeat this command")
        return
    with host.locked(of):
        host.write(of.file(AGENT), {**agent, "docker": address})
    print(f"{of.file(AGENT)}: this node runs containers by {address} now")
    if host.has_systemd(of):
        host.run("systemctl", "try-restart", AGENT)
        print("the agent was restarted; tasks continue")
    else:
        print("restart the agent, which then reads this; tasks continue")


def setup_podman(options: NodeSetupPodmanOptions) -> None:
    """Write the setting, and say how it is applied."""
    file = Path(options.config_file or docker.PODMAN_FILE).absolute()
    try:
        is_changed = docker.configure_podman(file)
    except PermissionError as error:
        raise _not_root(error) from None
    if is_changed:
        print(f"wrote {file}")
        print("to have Podman's service read it: systemctl try-restart podman.service")
    else:
        print(f"{file} is as it should be")


def _not_root(error: PermissionError) -> Failure:
    return Failure(f"{error.filename}: {error.strerror}; run it as root", Exit.REFUSED)


def _reload(pid_file: Path, *, is_wanted: bool) -> None:
    """Also where nothing was changed: an earlier run may have ended before this."""
    pid = docker.running_dockerd(pid_file)
    if pid is None:
        print("dockerd doesn't run here; it finds the runtime when it starts")
    elif is_wanted:
        docker.reload_dockerd(pid)
        print(f"dockerd (pid {pid}) reads its configuration again; containers go on")
    else:
        print(f"to have dockerd read it: kill -HUP {pid}")


def clean(options: LocalCleanOptions) -> None:
    """Clean up nodes; without --yes, only list what would be removed."""
    of, cluster = processes.find(options.cluster)
    nodes = _chosen(cluster, options.refs, is_all=options.all)
    with of.locked():
        running = [
            state.process.name
            for state in processes.states(of, cluster)
            if state.found and state.process.node in nodes
            if state.process.kind is core.Kind.NETPROXY
        ]
        if running:
            names = " ".join(running)
            raise Failure(
                f"{names} {'runs' if len(running) == 1 else 'run'}; stop what is to be cleaned up "
                f"first: skep local stop {names} --cluster {cluster.name}",
                Exit.REFUSED,
            )
        flags = () if options.yes else ("--dry-run",)
        failed = _print(local.clean_nodes(of, cluster, nodes, *flags))
    if failed:
        raise Failure("; ".join(failed), Exit.REFUSED)
    if not options.yes:
        print("nothing was removed; --yes removes it")


def _print(
    results: Sequence[tuple[core.LocalNode, subprocess.CompletedProcess[str]]],
) -> list[str]:
    """Print the results; returns the errors, by node."""
    failed = []
    for node, done in results:
        lines = done.stdout.splitlines()
        for line in lines:
            print(f"{node.name}: {line}")
        if done.returncode:
            failed.append(f"{node.name}: {local.reason(done)}")
        elif not lines:
            print(f"{node.name}: nothing is left")
    return failed


def _chosen(
    cluster: core.LocalCluster, names: Sequence[str], *, is_all: bool
) -> tuple[core.LocalNode, ...]:
    there = {node.name: node for node in cluster.workers()}
    if is_all == bool(names):
        raise Failure("name the nodes to clean up, or give --all instead", Exit.USAGE)
    for name in names:
        if name not in there:
            raise Failure(
                f"'{name}' has no netproxy in local cluster '{cluster.name}'; there are "
                f"{', '.join(there) or 'none'}",
                Exit.USAGE,
            )
    return tuple(there.values()) if is_all else tuple(there[name] for name in dict.fromkeys(names))
