"""`skep up` and `skep down`: start and remove a local cluster."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from skep.cli.cluster import service_wait
from skep.cli.context import contextfile, expiry
from skep.cli.errors import Exit, Failure
from skep.cli.options import ClusterOptions
from skep.cli.parser.cluster import DownOptions, LocalStartOptions, UpOptions
from skep.cli.parser.stack import StackDeployOptions
from skep.cli.terminal import output
from skep.cli.terminal.output import Progress
from skep.discovery import contexts
from skep.discovery.local import core, processes
from skep.discovery.local.home import Home, accepts, names, root
from skep.domain.address import own_url, page_url, parse_address
from skep.domain.spec.service import DOCKER, PROCESS, Port, Protocol
from skep.errors import OperationError
from skep.explain.text import counted
from skep.localcluster import cluster as local
from skep.localcluster import dockerhost, orphans

if TYPE_CHECKING:
    from skep import client
    from skep.stackfile import ReadStack

# Checking processes and managers takes milliseconds.
LOOK_PERIOD_S = 0.2
LOOK_DEADLINE_S = 1.0
# Published ports normally open within milliseconds of convergence. This allows for a busy machine.
PORTS_DEADLINE_S = 5.0


@dataclass(frozen=True)
class Plans:
    """Callbacks that run while a local cluster starts."""

    before_start: Callable[[core.LocalCluster], None] | None = None
    """Called before the processes are started."""
    when_ready: Callable[[client.Cluster, float], Awaitable[None]] | None = None
    """Called once the cluster is ready, with the remaining timeout in seconds."""


def up(options: UpOptions) -> None:
    """Start any missing processes, deploy the stack, and print the cluster's addresses."""
    hooks = Plans()
    home = Home(options.cluster)
    if options.file is not None:
        # Read the file first, so that an invalid file starts nothing.
        from skep.cli.files.stacks import Sources, read_stack

        existing = home.load()
        engine = options.engine or (PROCESS if existing is None else existing.engine)
        stack = read_stack(Sources([options.file]), engine)
        hooks = Plans(when_ready=partial(_deploy, stack, options))
    bring_up(home, options, hooks)


async def _deploy(
    stack: ReadStack, options: UpOptions, cluster: client.Cluster, left_s: float
) -> None:
    from skep.cli.commands.stack import deploy_and_wait

    deploy = StackDeployOptions(detach=options.detach, timeout=left_s, quiet=False)
    await deploy_and_wait(cluster, stack, deploy)


def bring_up(of: Home, options: LocalStartOptions, plans: Plans) -> None:
    """Start a local cluster with the options of `skep up`. Raises Failure."""
    try:
        _up(of, options, plans)
    except KeyboardInterrupt:
        raise Failure(
            f"interrupted, but cluster '{of.name}' is still running; run 'skep up{of.option}' to "
            f"resume, or 'skep down{of.option}' to stop it",
            Exit.INTERRUPTED,
        ) from None


def _up(of: Home, options: LocalStartOptions, plans: Plans) -> None:
    deadline = time.monotonic() + options.timeout
    with of.locked(), local.opened(of, _wanted(options)) as cluster:
        if cluster.docker:
            dockerhost.look(
                cluster.docker, output.warn, is_kernel=cluster.plane is core.Plane.KERNEL
            )
        if plans.before_start is not None:
            plans.before_start(cluster)
        started = local.start(of, cluster, core.processes(cluster), output.warn)
        if started:
            names = ", ".join(process.name for process in started)
            output.note(f"started {names}")
        # The address block stays reserved until the managers listen on it.
        _drive(of, cluster, options, plans, deadline)
    if warning := core.even_warning(len(cluster.managers())):
        output.note(warning)
    if options.watch:
        # Watch without the lock, so that other commands can change the cluster.
        _watch(of, cluster)


def _wanted(options: LocalStartOptions) -> core.Wanted:
    plane = None if options.plane is None else core.Plane(options.plane)
    docker = dockerhost.chosen(options.docker_host) if options.engine == DOCKER else ""
    return core.Wanted(
        options.managers,
        options.workers,
        plane,
        options.vip,
        options.engine,
        docker,
        options.ports,
    )


def _watch(of: Home, plan: core.LocalCluster) -> None:
    """Run the dashboard until the user quits."""
    from skep import client
    from skep.cli.cluster import session
    from skep.cli.commands import top

    async def run_dashboard() -> None:
        addresses = plan.control_addresses()
        async with client.connect(
            addresses, identity=str(of.identity), deadline_s=session.CALL_DEADLINE_S
        ) as cluster:
            if top.can_be_live():
                await top.live(cluster, of.name, "press q to quit; the cluster keeps running")
            else:
                await top.once(cluster, of.name)

    asyncio.run(run_dashboard())
    output.note(f"cluster '{of.name}' is still running; run 'skep down{of.option}' to stop it")


def _drive(
    of: Home,
    plan: core.LocalCluster,
    options: LocalStartOptions,
    plans: Plans,
    ends: float,
) -> None:
    from skep import client
    from skep.cli.cluster import session
    from skep.cli.commands import autolock

    async def finish() -> None:
        addresses = plan.control_addresses()
        if (expired := expiry.read(str(of.identity))) is not None and expiry.is_over(expired):
            await _renew_admin(of, plan, expired.identity.name, ends)
        async with client.connect(
            addresses, identity=str(of.identity), deadline_s=session.CALL_DEADLINE_S
        ) as cluster:
            leader = await _until_ready(of, plan, cluster, ends)
            if plans.when_ready is not None:
                await plans.when_ready(cluster, max(0.0, ends - time.monotonic()))
            views = await cluster.services.list()
            hosts = [plan.host(node) for node in plan.workers()]
            published = [
                (view.service.name, endpoints)
                for view in views
                for port in view.service.shown_ports
                if (endpoints := places_of(port, hosts))
            ]
            if not options.detach:
                await _until_open(
                    {endpoint for _, endpoints in published for endpoint in endpoints}
                )
            _use(of)
            _say_where(of, plan, leader, published, service_wait.counts(views))
            if options.autolock:
                print(f"\n{autolock.explained(await cluster.autolock.turn_on())}")

    asyncio.run(finish())


async def _renew_admin(of: Home, plan: core.LocalCluster, name: str, ends: float) -> None:
    """Renew the expired certificate of the cluster's admin. Raises Failure.

    This authenticates as a manager, using the manager keys in the cluster's directory.
    """
    from skep import client
    from skep.cli.cluster import session
    from skep.identity import certificates
    from skep.identity.adapters.credentials import read_note, write_identity

    identity_dir = of.node(plan.managers()[0]) / "identity"
    while read_note(identity_dir).expires_ns <= time.time_ns() and time.monotonic() < ends:
        # Managers first renew their own certificates, using the state on disk.
        processes.check_alive(of, plan)
        await asyncio.sleep(LOOK_PERIOD_S)
    async with client.connect(
        plan.control_addresses(), identity=str(identity_dir), deadline_s=session.CALL_DEADLINE_S
    ) as cluster:
        await _until_ready(of, plan, cluster, ends)
        key = certificates.new_key()
        response = await cluster.people.rotate(name, certificates.public_key(key))
    write_identity(of.identity, response.issued(), key)
    output.note(f"renewed the expired certificate of admin {name}")


async def _until_ready(
    of: Home, plan: core.LocalCluster, cluster: client.Cluster, ends: float
) -> str:
    """Wait for a leader and all workers, and return the leader's name.

    Raises Failure on timeout or if a process exits.
    """
    from skep import client
    from skep.domain.rows.nodes import NodeState

    progress = Progress()
    status, reason = "no leader yet", ""
    try:
        while True:
            processes.check_alive(of, plan)
            try:
                nodes = await cluster.nodes.snapshot(deadline_s=LOOK_DEADLINE_S)
            except (client.Unavailable, client.OutcomeUnknown) as error:
                _check_unlocked(of, plan)
                has_responded = isinstance(error, client.Unavailable) and error.answered
                status = "the managers have not elected a leader yet"
                status, reason = (
                    status if has_responded else "no manager is accepting requests yet",
                    f": {error}",
                )
            else:
                reason = ""
                ready = {n.name for n in nodes.nodes if n.state is NodeState.READY}
                pending = [node.name for node in plan.workers() if node.name not in ready]
                leaders = [node.name for node in nodes.nodes if node.id == nodes.leader_id]
                if leaders and not pending:
                    return leaders[0]
                status = f"waiting for {', '.join(pending) or 'a leader'}"
            progress.say(status)
            if time.monotonic() > ends:
                raise Failure(
                    f"timed out waiting for cluster '{of.name}': {status}{reason}; its processes "
                    f"are still running: see 'skep local ls' and {of.logs}",
                    Exit.TIMED_OUT,
                )
            await asyncio.sleep(LOOK_PERIOD_S)
    finally:
        progress.done()


def _check_unlocked(of: Home, plan: core.LocalCluster) -> None:
    """Raise Failure if any manager is waiting for the unlock key."""
    from skep.cli.commands.autolock import waiting

    names = [name for name, _ in waiting(of, plan)]
    if names:
        raise Failure(
            f"cluster '{of.name}' is locked: the unlock key is required by {', '.join(names)}; "
            f"run 'skep unlock{of.option}' and try again",
            Exit.REFUSED,
        )


def places_of(port: Port, hosts: list[str]) -> list[tuple[str, int]]:
    """Return the addresses on which a published port accepts connections.

    That is the port's host IP if it has one, and otherwise all workers. UDP ports have none.
    """
    if port.published is None or port.protocol is not Protocol.TCP:
        return []
    return [(host, port.published) for host in ([port.host_ip] if port.host_ip else hosts)]


async def _until_open(closed: set[tuple[str, int]]) -> None:
    """Wait until all of these addresses accept connections."""
    deadline = time.monotonic() + PORTS_DEADLINE_S
    while closed and time.monotonic() < deadline:
        closed = {address for address in closed if not accepts(*address)}
        if closed:
            await asyncio.sleep(LOOK_PERIOD_S)
    if closed:
        listed = ", ".join(f"{host}:{port}" for host, port in sorted(closed))
        output.note(
            f"skep: warning: cannot connect to {listed} yet; the port may be in use by another "
            "process"
        )


def _use(of: Home) -> None:
    """Make this cluster the current context."""
    before = contextfile.follow(lambda config: contexts.started(config, of.name))
    if before.current not in (None, of.name) and _is_meant(of):
        output.note(
            "skep: note: this cluster is now the current context; to switch back, run: skep "
            f"context use {before.current}"
        )


def _say_where(
    of: Home,
    plan: core.LocalCluster,
    leader: str,
    published: list[tuple[str, list[tuple[str, int]]]],
    counts: str,
) -> None:
    name = "" if _is_meant(of) else f" --cluster {of.name}"
    lines = [
        f"cluster '{of.name}' is up: {counted(len(plan.managers()), 'manager')} "
        f"(leader {leader}), {counted(len(plan.workers()), 'worker')}",
        f"services  {counts}",
    ]
    for service, addresses in published:
        endpoints = ((f"[{host}]" if ":" in host else host, port) for host, port in addresses)
        urls = "  ".join(f"http://{host}:{port}/" for host, port in endpoints)
        lines.append(f"open      {urls}  ({service})")
    lines += [
        f"web UI    {page_url(plan.host(plan.managers()[0]))}/ (log in with: skep ui --link{name})",
        f"control   {' '.join(plan.control_addresses())}",
        f"identity  {of.identity}",
        *metrics_lines(plan),
        f"logs      {of.logs}",
        f"status    skep node ls{name}; skep service ls{name}; skep local ls{of.option}",
        f"stop      skep down{of.option}",
    ]
    print("\n".join(lines))


def _is_meant(of: Home) -> bool:
    """Return whether commands use this cluster by default."""
    try:
        target = contextfile.target(ClusterOptions())
    except OperationError:
        return False
    return target.managers is None and target.cluster == of.name


def metrics_lines(plan: core.LocalCluster) -> list[str]:
    """Return the metrics URLs of the cluster's processes, one line per kind."""
    lines = []
    for kind in core.Kind:
        urls = [
            f"{own_url(parse_address(core.metrics_of(plan, process)))}/metrics"
            for process in core.processes(plan)
            if process.kind is kind
        ]
        if urls:
            lines.append(f"metrics   {kind.name.lower():<8}  {' '.join(urls)}")
    return lines


def down(options: DownOptions) -> None:
    """Stop a local cluster and remove its directory."""
    home = Home(options.cluster)
    if home.load() is None:
        contextfile.follow(lambda config: contexts.ended(config, home.name))
        if orphans.end(home.folder, local.STOP_GRACE_S):
            print(f"cluster '{home.name}' is down; its directory {home.folder} was already removed")
            return
        hints = "".join(f"; for '{name}': skep down --cluster {name}" for name in names())
        print(f"cluster '{home.name}' not found in {root()}; nothing to stop{hints}")
        return
    with home.locked():
        cluster = home.load()
        if cluster is not None:
            local.take_down(home, cluster, output.note)
    contextfile.follow(lambda config: contexts.ended(config, home.name))
    print(f"cluster '{home.name}' is down; removed {home.folder}")
