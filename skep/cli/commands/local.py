"""`skep local ...`: manages the individual processes of a local cluster."""

from __future__ import annotations

from skep.cli.errors import Exit, Failure
from skep.cli.parser.cluster import LocalListOptions, LocalProcessOptions, LocalStopOptions
from skep.cli.terminal import output
from skep.cli.views.table import show
from skep.discovery.local import core, processes, procs
from skep.explain import text
from skep.listing.fields import Field, Fields
from skep.localcluster import cluster as local


def ls(options: LocalListOptions) -> None:
    """List processes. Fields such as `pid` are null for stopped processes."""
    home, cluster = processes.find(options.cluster)

    def state(entry: processes.State) -> str:
        if entry.running is None:
            return "stopped"
        return "paused" if entry.running.state in "Tt" else "running"

    fields: Fields[processes.State] = (
        Field("name", "NAME", lambda entry: entry.process.name),
        Field("pid", "PID", lambda entry: entry.running and entry.running.pid),
        Field("state", "STATE", state),
        Field("uptime_s", "UPTIME", _uptime_s, lambda x: "" if x is None else text.age(x)),
        Field("address", "ADDRESS", lambda entry: core.address_of(cluster, entry.process)),
        Field("metrics", "METRICS", lambda entry: core.metrics_address(cluster, entry.process)),
        Field(
            "memory_bytes",
            "MEMORY",
            lambda entry: entry.running and entry.running.rss_bytes,
            lambda size: "" if size is None else text.megabytes(size),
        ),
        Field("node", "", lambda entry: entry.process.node.name),
        Field("kind", "", lambda entry: entry.process.kind.name.lower()),
        Field("log", "", lambda entry: str(home.log_path(entry.process))),
    )
    show(processes.states(home, cluster), fields, options, key="name")


def _uptime_s(entry: processes.State) -> float | None:
    return round(procs.age_s(entry.running), 1) if entry.running else None


def start(options: LocalProcessOptions) -> None:
    """Start processes that are not running."""
    home, cluster = processes.find(options.cluster)
    selected = processes.choose(cluster, options.names)
    with home.locked():
        started = local.start(home, cluster, selected, output.warn)
    for process in selected:
        print(process.name if process in started else f"{process.name} is already running")


def stop(options: LocalStopOptions) -> None:
    """Stop or kill processes. With --prune, also remove the netproxies' kernel state."""
    if not options.prune:
        _stop(_running(options), force=options.force)
        return
    home, cluster = processes.find(options.cluster)
    selected = processes.choose(cluster, options.names)
    nodes = [process.node for process in selected if process.kind is core.Kind.NETPROXY]
    if not nodes:
        workers = ", ".join(node.name for node in cluster.workers()) or "none"
        raise Failure(f"--prune requires a worker or its netproxy; workers: {workers}", Exit.USAGE)
    with home.locked():
        states = processes.states(home, cluster)
        _stop(
            [state for state in states if state.running and state.process in selected],
            force=options.force,
        )
        results = local.clean_nodes(home, cluster, nodes)
    failures = []
    for node, result in results:
        if result.returncode:
            failures.append(f"{node.name}: {local.netproxy_error(result)}")
        for line in result.stdout.splitlines():
            print(f"{node.name}: {line}")
    if failures:
        raise Failure("; ".join(failures), Exit.REFUSED)


def _stop(running: list[processes.State], *, force: bool) -> None:
    if force:
        # Kill them simultaneously, as a power failure would.
        local.kill([state.running for state in running if state.running])
        for state in running:
            print(state.process.name)
        return
    for state in running:
        assert state.running is not None
        killed = local.stop([state.running])
        print(state.process.name)
        if killed:
            output.note(
                f"skep: warning: {state.process.name} did not exit within {local.STOP_GRACE_S:g} "
                "s and was killed"
            )


def _running(options: LocalProcessOptions) -> list[processes.State]:
    home, cluster = processes.find(options.cluster)
    selected = processes.choose(cluster, options.names)
    states = [state for state in processes.states(home, cluster) if state.process in selected]
    running = [state for state in states if state.running]
    if not running:
        names = ", ".join(state.process.name for state in states)
        raise Failure(f"{names}: not running; start it with 'skep local start'")
    return running
