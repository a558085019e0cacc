"""Inspects the processes of local clusters. `skep.localcluster` starts and stops them."""

from __future__ import annotations

import os
from collections.abc import Collection
from typing import NamedTuple

from skep.discovery.local import core, home, procs
from skep.errors import ErrorKind, OperationError, Rejected

LOG_TAIL_BYTES = 4096


class State(NamedTuple):
    """A process of the plan, and the one that runs."""

    process: core.LocalProcess
    found: procs.Found | None


def states(of: home.Home, cluster: core.LocalCluster) -> list[State]:
    """Every process of the cluster, running or not."""
    wanted = {process: of.arguments(cluster, process) for process in core.processes(cluster)}
    running: dict[core.LocalProcess, procs.Found] = {}
    for pid, arguments in procs.command_lines():
        for process, mine in wanted.items():
            if core.is_ours(arguments, mine):
                found = procs.look_up(pid)
                if found is not None:
                    running[process] = found
    return [State(process, running.get(process)) for process in wanted]


def identity_for(managers: Collection[str]) -> str:
    """The folder of the admin's identity in the local cluster of these managers; "" if there is no
    such cluster here."""
    for name in home.names():
        of = home.Home(name)
        plan = of.load()
        if plan is not None and not set(managers).isdisjoint(plan.control_addresses()):
            return str(of.identity)
    return ""


def check_managers(of: home.Home, cluster: core.LocalCluster) -> None:
    """Raise OperationError if no manager runs, which calls would only find out at their
    deadline."""
    places = [address.rpartition(":") for address in cluster.control_addresses()]
    if any(home.accepts(host, int(port)) for host, _, port in places):
        return
    managers = [each for each in states(of, cluster) if each.process.kind is core.Kind.MANAGER]
    if not any(state.found for state in managers):
        names = " ".join(state.process.name for state in managers)
        raise OperationError(
            f"no manager of cluster '{of.name}' is running; start them: skep local start {names}",
            ErrorKind.UNREACHABLE,
        )


def last_words(of: home.Home, process: core.LocalProcess) -> str:
    """The last line of a process's log."""
    try:
        with open(of.log(process), "rb") as log:
            log.seek(0, os.SEEK_END)
            log.seek(max(0, log.tell() - LOG_TAIL_BYTES))
            lines = log.read().decode(errors="replace").strip().splitlines()
    except OSError:
        return ""
    return lines[-1].strip() if lines else ""


def check_alive(of: home.Home, cluster: core.LocalCluster) -> None:
    """Raise OperationError, with a dead process's last words, if one of the cluster's is not
    running."""
    for state in states(of, cluster):
        if state.found is None:
            words = last_words(of, state.process)
            raise OperationError(
                f"{state.process.name} has ended{f': {words}' if words else ''}; "
                f"see {of.log(state.process)}"
            )


def find(name: str) -> tuple[home.Home, core.LocalCluster]:
    """A cluster that must exist. Raises OperationError."""
    of = home.Home(name)
    return of, of.require()


def choose(cluster: core.LocalCluster, names: list[str]) -> tuple[core.LocalProcess, ...]:
    """The processes of these names. Raises OperationError."""
    try:
        return core.named(cluster, names)
    except Rejected as error:
        raise OperationError(str(error), ErrorKind.INVALID) from None
