"""`skep local ...`: the processes of a local cluster, one by one."""

from __future__ import annotations

from skep.cli.errors import Failure
from skep.cli.parser.cluster import LocalListOptions, LocalProcessOptions
from skep.cli.terminal import output
from skep.cli.views.table import show
from skep.discovery.local import core, processes, procs
from skep.explain import text
from skep.listing.fields import Field, Fields
from skep.localcluster import cluster as local


def ls(options: LocalListOptions) -> None:
    """List processes; `pid` and the like are null for those that don't run."""
    of, cluster = processes.find(options.cluster)

    def state(each: processes.State) -> str:
        if each.found is None:
            return "stopped"
        return "paused" if each.found.state in "Tt" else "running"

    fields: Fields[processes.State] = (
        Field("name", "NAME", lambda each: each.process.name),
        Field("pid", "PID", lambda each: each.found and each.found.pid),
        Field("state", "STATE", state),
        Field("uptime_s", "UPTIME", _uptime_s, lambda x: "" if x is None else text.age(x)),
        Field("address", "ADDRESS", lambda each: core.address_of(cluster, each.process)),
        Field("metrics", "METRICS", lambda each: core.metrics_of(cluster, each.process)),
        Field(
            "memory_bytes",
            "MEMORY",
            lambda each: each.found and each.found.rss_bytes,
            lambda size: "" if size is None else text.megabytes(size),
        ),
        Field("node", "", lambda each: each.process.node.name),
        Field("kind", "", lambda each: each.process.kind.name.lower()),
        Field("log", "", lambda each: str(of.log(each.process))),
    )
    show(processes.states(of, cluster), fields, options, key="name")


def _uptime_s(each: processes.State) -> float | None:
    return round(procs.age_s(each.found), 1) if each.found else None


def start(options: LocalProcessOptions) -> None:
    """Start processes that don't run."""
    of, cluster = processes.find(options.cluster)
    chosen = processes.choose(cluster, options.names)
    with of.locked():
        started = local.start(of, cluster, chosen, output.warn)
    for process in chosen:
        print(process.name if process in started else f"{process.name} is running already")


def stop(options: LocalProcessOptions) -> None:
    """Stop processes by SIGTERM."""
    for state in _running(options):
        assert state.found is not None
        killed = local.stop([state.found])
        print(state.process.name)
        if killed:
            output.note(
                f"skep: warning: {state.process.name} did not end within "
                f"{local.STOP_GRACE_S:g} s and was killed"
            )


def kill(options: LocalProcessOptions) -> None:
    """Kill processes, all at once."""
    running = _running(options)
    local.kill([state.found for state in running if state.found])
    for state in running:
        print(state.process.name)


def _running(options: LocalProcessOptions) -> list[processes.State]:
    of, cluster = processes.find(options.cluster)
    chosen = processes.choose(cluster, options.names)
    found = [state for state in processes.states(of, cluster) if state.process in chosen]
    running = [state for state in found if state.found]
    if not running:
        names = ", ".join(state.process.name for state in found)
        raise Failure(f"{names}: not running; 'skep local start' starts it")
    return running
