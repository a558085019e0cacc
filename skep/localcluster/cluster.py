"""Starting and stopping a local cluster's processes."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Collection, Iterable, Iterator

from skep.discovery.local import core, home, processes, procs
from skep.errors import ErrorKind, OperationError
from skep.localcluster import namespaces
from skep.runtime.env import Ids, RandomIds

# Managers hand leadership over and netproxies let short connections end; both take about a second.
STOP_GRACE_S = 8.0
# Tasks have grace periods of their own, which end long before this.
PURGE_DEADLINE_S = 120.0


@contextlib.contextmanager
def opened(of: home.Home, asked: core.Wanted) -> Iterator[core.LocalCluster]:
    """The cluster, which is created if there was none. Its block is reserved within the context, in
    which its processes start to listen there."""
    cluster = of.load()
    if cluster is not None:
        _check_same(cluster, asked)
        is_down = all(state.found is None for state in processes.states(of, cluster))
        with home.reserved(cluster.block) as is_free:
            if is_down and (not is_free or home.is_listening(cluster.block, cluster.ports)):
                raise OperationError(
                    f"addresses 127.{cluster.block}.0.x of cluster '{of.name}' are in use by "
                    "another one; stop that one, or remove this one with 'skep down'",
                    ErrorKind.REFUSED,
                )
            save(of, cluster)
            yield cluster
        return
    taken = home.blocks_in_folders()
    ids = new_ids()
    while True:
        block = core.choose_block(taken)
        with home.reserved(block) as is_free:
            is_free = is_free and not namespaces.is_taken(block)
            if is_free and not home.is_listening(block, core.Ports()):
                cluster = core.plan_cluster(of.name, asked, block, ids)
                save(of, cluster)
                yield cluster
                return
        taken.add(block)


def save(of: home.Home, cluster: core.LocalCluster) -> None:
    """Save a cluster, and create the identities that are missing."""
    # This takes long to import, and few commands need it.
    from skep.localcluster import identities

    of.save(cluster)
    identities.prepare(of, cluster, new_ids())


def _check_same(cluster: core.LocalCluster, asked: core.Wanted) -> None:
    for flag, given, there in (
        ("--plane", asked.plane and asked.plane.value, cluster.plane.value),
        ("--engine", asked.engine, cluster.engine),
        ("--managers", asked.managers, len(cluster.managers())),
        ("--workers", asked.workers, len(cluster.workers())),
    ):
        if given not in (None, there):
            raise OperationError(
                f"cluster '{cluster.name}' runs with {flag} {there}; leave {flag} out, or stop the "
                f"cluster first: skep down --cluster {cluster.name}",
                ErrorKind.REFUSED,
            )


def new_ids() -> Ids:
    """Ids drawn from the system's own source."""
    import random

    return RandomIds(random.SystemRandom())


def start(
    of: home.Home,
    cluster: core.LocalCluster,
    wanted: Iterable[core.LocalProcess],
    warn: Callable[[str], None],
) -> list[core.LocalProcess]:
    """Start the `wanted` processes that are not running, and return them. Problems that do not
    prevent the start are passed to `warn`."""
    running = {state.process for state in processes.states(of, cluster) if state.found}
    missing = [process for process in wanted if process not in running]
    environ = {**os.environ, "PYTHONUNBUFFERED": "1"}
    namespaces.make(cluster, warn)
    for process in missing:
        if process.kind is core.Kind.MANAGER:
            # An earlier release didn't write all that managers need to know now.
            of.save_config(cluster, process)
        procs.start_detached(
            (
                *namespaces.entering(cluster, process.node),
                sys.executable,
                *of.arguments(cluster, process),
            ),
            log=of.log(process),
            folder=of.node(process.node),
            environ=environ,
        )
    return missing


def stop(found: list[procs.Found]) -> list[procs.Found]:
    """Stop processes by SIGTERM, or else by SIGKILL; returns those that were killed."""
    return procs.end(found, STOP_GRACE_S)


def kill(found: Iterable[procs.Found]) -> None:
    """Kill processes, and wait for their end."""
    killed = [one for one in found if procs.send(one, signal.SIGKILL)]
    procs.wait_gone(killed, STOP_GRACE_S)


def remove_node(of: home.Home, cluster: core.LocalCluster, node: core.LocalNode) -> None:
    """Stop a manager that the cluster has removed, and take it out of the plan with its data."""
    stop([s.found for s in processes.states(of, cluster) if s.found and s.process.node == node])
    namespaces.remove_node(cluster, node)
    of.save(core.without(cluster, node))
    shutil.rmtree(of.node(node), ignore_errors=True)


def take_down(of: home.Home, cluster: core.LocalCluster, report: Callable[[str], None]) -> None:
    """Stop agents, then their tasks, then the rest, and remove the cluster's folder. `report` is
    called with what takes long."""
    _end_nodes(of, cluster, cluster.nodes, report)
    namespaces.remove(cluster)
    of.remove()


def reset_worker(
    of: home.Home, cluster: core.LocalCluster, node: core.LocalNode, report: Callable[[str], None]
) -> None:
    """Stop a worker that the cluster has removed, with its tasks, and delete its data. Started
    again, it is a new node of the same name."""
    _end_nodes(of, cluster, (node,), report)
    shutil.rmtree(of.node(node), ignore_errors=True)
    save(of, core.with_new_id(cluster, node, new_ids()))


def _end_nodes(
    of: home.Home,
    cluster: core.LocalCluster,
    nodes: Collection[core.LocalNode],
    report: Callable[[str], None],
) -> None:
    workers = [node for node in cluster.workers() if node in nodes]
    found = [s for s in processes.states(of, cluster) if s.found and s.process.node in nodes]
    stop([s.found for s in found if s.found and s.process.kind is core.Kind.AGENT])
    _purge_tasks(of, cluster, workers, report)
    stop([s.found for s in found if s.found and s.process.kind is not core.Kind.AGENT])
    for node, done in clean_nodes(of, cluster, workers, "--force"):
        if done.returncode:
            raise OperationError(
                f"{node.name} can't be cleaned up: {reason(done)}; repeat 'skep down'"
            )


def _purge_tasks(
    of: home.Home,
    cluster: core.LocalCluster,
    nodes: Iterable[core.LocalNode],
    report: Callable[[str], None],
) -> None:
    """End the nodes' tasks, which outlive their agents, and free their resources. Each has its stop
    signal and grace period, on all nodes at the same time."""
    left = [node for node in nodes if (of.node(node) / "tasks").is_dir()]
    commands = [
        (
            *(sys.executable, "-P", "-m", "skep.worker.purge"),
            str(of.node(node) / "tasks"),
            node.node_id,
            cluster.cluster_id,
            str(of.node(node) / "agent"),
            *_containers(of, cluster, node),
        )
        for node in left
    ]

    def report_slow(number: int) -> None:
        report(f"waiting for tasks of {left[number].name} to end; each has its stop grace period")

    ended = procs.run_together(commands, timeout_s=PURGE_DEADLINE_S, on_slow=report_slow)
    for node, done in zip(left, ended, strict=True):
        if done.returncode == -signal.SIGKILL:
            raise OperationError(
                f"tasks of {node.name} did not end within {PURGE_DEADLINE_S:g} s; "
                "repeat 'skep down'",
                ErrorKind.TIMED_OUT,
            )
        if done.returncode:
            why = procs.last_word(done)
            raise OperationError(
                f"tasks of {node.name} could not be ended: {why}; repeat 'skep down'"
            )


def _containers(of: home.Home, cluster: core.LocalCluster, node: core.LocalNode) -> tuple[str, ...]:
    if not cluster.docker:
        return ()
    return ("--docker", cluster.docker, "--containers", str(of.node(node) / "containers"))


def clean_nodes(
    of: home.Home, cluster: core.LocalCluster, nodes: Iterable[core.LocalNode], *flags: str
) -> list[tuple[core.LocalNode, subprocess.CompletedProcess[str]]]:
    """Run `netproxy --clean` for each of these nodes at the same time, which removes DNS servers
    and objects in the kernel."""
    wanted = {p.node: p for p in core.processes(cluster) if p.kind is core.Kind.NETPROXY}
    left = [node for node in nodes if of.node(node).is_dir()]
    commands = [
        (
            # Namespaces of tasks may be left without the node's.
            *(namespaces.entering(cluster, node) if namespaces.is_there(cluster, node) else ()),
            sys.executable,
            *of.arguments(cluster, wanted[node]),
            "--clean",
            *flags,
        )
        for node in left
    ]
    ended = procs.run_together(commands, timeout_s=PURGE_DEADLINE_S)
    return list(zip(left, ended, strict=True))


def reason(done: subprocess.CompletedProcess[str]) -> str:
    """The error of a failed netproxy."""
    return procs.last_word(done).removeprefix("netproxy: ")
