"""Inspect the processes of local clusters. `skep.localcluster` starts and stops them."""

from __future__ import annotations

import os
from collections.abc import Collection
from typing import NamedTuple

from skep.discovery.local import core, home, procs
from skep.errors import ErrorKind, OperationError, Rejected

LOG_TAIL_BYTES = 4096


class State(NamedTuple):
    """A configured process and its running instance, if there is one."""

    process: core.LocalProcess
    running: procs.ProcessInfo | None


def states(cluster_home: home.Home, cluster: core.LocalCluster) -> list[State]:
    """Return the state of every process in the cluster, running or not."""
    expected = {
        process: cluster_home.arguments(cluster, process) for process in core.processes(cluster)
    }
    running: dict[core.LocalProcess, procs.ProcessInfo] = {}
    for pid, arguments in procs.command_lines():
        for process, expected_arguments in expected.items():
            if core.matches_arguments(arguments, expected_arguments):
                info = procs.look_up(pid)
                if info is not None:
                    running[process] = info
    return [State(process, running.get(process)) for process in expected]


def identity_for(managers: Collection[str]) -> str:
    """Return the admin identity directory of the local cluster with these managers, or ""."""
    for name in home.names():
        cluster_home = home.Home(name)
        cluster = cluster_home.load()
        if cluster is not None and not set(managers).isdisjoint(cluster.control_addresses()):
            return str(cluster_home.identity)
    return ""


def check_managers(cluster_home: home.Home, cluster: core.LocalCluster) -> None:
    """Raise OperationError if no manager is running, so that calls fail fast."""
    endpoints = [address.rpartition(":") for address in cluster.control_addresses()]
    if any(home.accepts_connections(host, int(port)) for host, _, port in endpoints):
        return
    managers = [
        state for state in states(cluster_home, cluster) if state.process.kind is core.Kind.MANAGER
    ]
    if not any(state.running for state in managers):
        names = " ".join(state.process.name for state in managers)
        raise OperationError(
            f"no manager of cluster '{cluster_home.name}' is running; start the managers with: "
            f"skep local start {names}",
            ErrorKind.UNREACHABLE,
        )


def last_log_line(cluster_home: home.Home, process: core.LocalProcess) -> str:
    """Return the last line of a process's log, or "" if there is none."""
    try:
        with open(cluster_home.log_path(process), "rb") as log:
            log.seek(0, os.SEEK_END)
            log.seek(max(0, log.tell() - LOG_TAIL_BYTES))
            lines = log.read().decode(errors="replace").strip().splitlines()
    except OSError:
        return ""
    return lines[-1].strip() if lines else ""


def check_alive(cluster_home: home.Home, cluster: core.LocalCluster) -> None:
    """Raise OperationError if any process has exited. The error includes its last log line."""
    for state in states(cluster_home, cluster):
        if state.running is None:
            last_line = last_log_line(cluster_home, state.process)
            raise OperationError(
                f"{state.process.name} has exited{f': {last_line}' if last_line else ''}; see "
                f"{cluster_home.log_path(state.process)}"
            )


def find(name: str) -> tuple[home.Home, core.LocalCluster]:
    """Load a cluster and its directory. Raise OperationError if it does not exist."""
    cluster_home = home.Home(name)
    return cluster_home, cluster_home.require()


def choose(cluster: core.LocalCluster, names: list[str]) -> tuple[core.LocalProcess, ...]:
    """Return the named processes. Raise OperationError if a name is unknown."""
    try:
        return core.select_processes(cluster, names)
    except Rejected as error:
        raise OperationError(str(error), ErrorKind.INVALID) from None
