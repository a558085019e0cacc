"""Start and stop the processes of a local cluster."""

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

# Managers transfer leadership and netproxies drain short connections. Both take about a second.
STOP_GRACE_S = 8.0
# Far longer than the stop grace periods of tasks.
PURGE_DEADLINE_S = 120.0


@contextlib.contextmanager
def open_cluster(
    cluster_home: home.Home, options: core.ClusterOptions
) -> Iterator[core.LocalCluster]:
    """Load a cluster, creating it if it does not exist.

    The cluster's address block is reserved until the context exits, so that its processes have time
    to start listening.

    Raises:
        OperationError: The options do not match the existing cluster, or another cluster is using
            its addresses.
    """
    cluster = cluster_home.load()
    if cluster is not None:
        _check_options_match(cluster, options)
        is_down = all(state.running is None for state in processes.states(cluster_home, cluster))
        with home.reserve_block(cluster.block) as is_free:
            if is_down and (not is_free or home.is_listening(cluster.block, cluster.ports)):
                raise OperationError(
                    f"addresses 127.{cluster.block}.0.x of cluster '{cluster_home.name}' are in "
                    "use by another cluster; stop that cluster, or remove this one with 'skep "
                    "local down'",
                    ErrorKind.REFUSED,
                )
            save(cluster_home, cluster)
            yield cluster
        return
    taken = home.allocated_blocks()
    ids = new_ids()
    while True:
        block = core.choose_block(taken)
        with home.reserve_block(block) as is_free:
            is_free = is_free and not namespaces.is_taken(block)
            if is_free and not home.is_listening(block, core.Ports()):
                cluster = core.plan_cluster(cluster_home.name, options, block, ids)
                save(cluster_home, cluster)
                yield cluster
                return
        taken.add(block)


def save(cluster_home: home.Home, cluster: core.LocalCluster) -> None:
    """Save a cluster and create any missing identities."""
    # Imported lazily, because it is slow to load and few commands need it.
    from skep.localcluster import identities

    cluster_home.save(cluster)
    identities.prepare(cluster_home, cluster, new_ids())


def _check_options_match(cluster: core.LocalCluster, options: core.ClusterOptions) -> None:
    for flag, requested, actual in (
        ("--plane", options.plane and options.plane.value, cluster.plane.value),
        ("--engine", options.engine, cluster.engine),
        ("--managers", options.managers, len(cluster.managers())),
        ("--workers", options.workers, len(cluster.workers())),
    ):
        if requested not in (None, actual):
            raise OperationError(
                f"cluster '{cluster.name}' was created with {flag} {actual}; omit {flag}, or "
                f"remove the cluster first: skep local down --cluster {cluster.name}",
                ErrorKind.REFUSED,
            )


def new_ids() -> Ids:
    """Return an ID generator backed by the system's random source."""
    import random

    return RandomIds(random.SystemRandom())


def start(
    cluster_home: home.Home,
    cluster: core.LocalCluster,
    requested: Iterable[core.LocalProcess],
    warn: Callable[[str], None],
) -> list[core.LocalProcess]:
    """Start the requested processes that are not already running, and return them.

    Problems that do not prevent startup are passed to `warn`.
    """
    running = {state.process for state in processes.states(cluster_home, cluster) if state.running}
    missing = [process for process in requested if process not in running]
    environ = {**os.environ, "PYTHONUNBUFFERED": "1"}
    namespaces.create(cluster, warn)
    for process in missing:
        if process.kind is core.Kind.MANAGER:
            # The configuration lists the host's routes, which may have changed.
            cluster_home.save_config(cluster, process)
        procs.start_detached(
            (
                *namespaces.command_prefix(cluster, process.node),
                sys.executable,
                *cluster_home.arguments(cluster, process),
            ),
            log=cluster_home.log_path(process),
            cwd=cluster_home.node_dir(process.node),
            environ=environ,
        )
    return missing


def stop(running: list[procs.ProcessInfo]) -> list[procs.ProcessInfo]:
    """Stop processes with SIGTERM, then SIGKILL. Return the processes that were killed."""
    return procs.terminate(running, STOP_GRACE_S)


def kill(running: Iterable[procs.ProcessInfo]) -> None:
    """Kill processes and wait for them to exit."""
    killed = [process for process in running if procs.send_signal(process, signal.SIGKILL)]
    procs.wait_for_exit(killed, STOP_GRACE_S)


def remove_node(cluster_home: home.Home, cluster: core.LocalCluster, node: core.LocalNode) -> None:
    """Stop a manager that was removed from the cluster, and delete its entry and data."""
    stop(
        [
            s.running
            for s in processes.states(cluster_home, cluster)
            if s.running and s.process.node == node
        ]
    )
    namespaces.remove_node(cluster, node)
    cluster_home.save(core.without_node(cluster, node))
    shutil.rmtree(cluster_home.node_dir(node), ignore_errors=True)


def tear_down(
    cluster_home: home.Home, cluster: core.LocalCluster, report: Callable[[str], None]
) -> None:
    """Stop the agents, their tasks and the other processes, then delete the cluster's directory.

    `report` is called with a message when a step is slow.
    """
    _stop_nodes(cluster_home, cluster, cluster.nodes, report)
    namespaces.remove(cluster)
    cluster_home.remove()


def reset_worker(
    cluster_home: home.Home,
    cluster: core.LocalCluster,
    node: core.LocalNode,
    report: Callable[[str], None],
) -> None:
    """Stop a worker that was removed from the cluster, stop its tasks, and delete its data.

    When restarted, the worker joins as a new node with the same name.
    """
    _stop_nodes(cluster_home, cluster, (node,), report)
    shutil.rmtree(cluster_home.node_dir(node), ignore_errors=True)
    save(cluster_home, core.with_new_id(cluster, node, new_ids()))


def _stop_nodes(
    cluster_home: home.Home,
    cluster: core.LocalCluster,
    nodes: Collection[core.LocalNode],
    report: Callable[[str], None],
) -> None:
    workers = [node for node in cluster.workers() if node in nodes]
    running = [
        s for s in processes.states(cluster_home, cluster) if s.running and s.process.node in nodes
    ]
    stop([s.running for s in running if s.running and s.process.kind is core.Kind.AGENT])
    _purge_tasks(cluster_home, cluster, workers, report)
    stop([s.running for s in running if s.running and s.process.kind is not core.Kind.AGENT])
    for node, result in clean_nodes(cluster_home, cluster, workers, "--force"):
        if result.returncode:
            raise OperationError(
                f"failed to clean up {node.name}: {netproxy_error(result)}; "
                "run 'skep local down' again"
            )


def _purge_tasks(
    cluster_home: home.Home,
    cluster: core.LocalCluster,
    nodes: Iterable[core.LocalNode],
    report: Callable[[str], None],
) -> None:
    """Stop the nodes' tasks, which outlive their agents, and release their resources.

    All nodes are purged in parallel. Each task gets its configured stop signal and grace period.
    """
    nodes_with_tasks = [node for node in nodes if (cluster_home.node_dir(node) / "tasks").is_dir()]
    commands = [
        (
            *(sys.executable, "-P", "-m", "skep.worker.purge"),
            str(cluster_home.node_dir(node) / "tasks"),
            node.node_id,
            cluster.cluster_id,
            str(cluster_home.node_dir(node) / "agent"),
            *_container_args(cluster_home, cluster, node),
        )
        for node in nodes_with_tasks
    ]

    def report_slow(number: int) -> None:
        report(
            f"waiting for tasks on {nodes_with_tasks[number].name} to stop (up to their stop "
            "grace period)"
        )

    results = procs.run_parallel(commands, timeout_s=PURGE_DEADLINE_S, on_slow=report_slow)
    for node, result in zip(nodes_with_tasks, results, strict=True):
        if result.returncode == -signal.SIGKILL:
            raise OperationError(
                f"tasks on {node.name} did not stop within {PURGE_DEADLINE_S:g} s; run 'skep "
                "local down' again",
                ErrorKind.TIMED_OUT,
            )
        if result.returncode:
            detail = procs.last_error_line(result)
            raise OperationError(
                f"failed to stop tasks on {node.name}: {detail}; run 'skep local down' again"
            )


def _container_args(
    cluster_home: home.Home, cluster: core.LocalCluster, node: core.LocalNode
) -> tuple[str, ...]:
    if not cluster.docker:
        return ()
    return (
        "--docker",
        cluster.docker,
        "--containers",
        str(cluster_home.node_dir(node) / "containers"),
    )


def clean_nodes(
    cluster_home: home.Home,
    cluster: core.LocalCluster,
    nodes: Iterable[core.LocalNode],
    *flags: str,
) -> list[tuple[core.LocalNode, subprocess.CompletedProcess[str]]]:
    """Run `netproxy --clean` on the nodes in parallel to remove DNS servers and kernel state."""
    netproxies = {p.node: p for p in core.processes(cluster) if p.kind is core.Kind.NETPROXY}
    existing = [node for node in nodes if cluster_home.node_dir(node).is_dir()]
    commands = [
        (
            # Task namespaces can remain after the node's namespace is gone.
            *(
                namespaces.command_prefix(cluster, node)
                if namespaces.can_enter(cluster, node)
                else ()
            ),
            sys.executable,
            *cluster_home.arguments(cluster, netproxies[node]),
            "--clean",
            *flags,
        )
        for node in existing
    ]
    results = procs.run_parallel(commands, timeout_s=PURGE_DEADLINE_S)
    return list(zip(existing, results, strict=True))


def netproxy_error(result: subprocess.CompletedProcess[str]) -> str:
    """Return the error message of a failed netproxy."""
    return procs.last_error_line(result).removeprefix("netproxy: ")
