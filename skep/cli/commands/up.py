"""`skep up` and `skep down`: a cluster on this machine."""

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
# Published ports open within milliseconds of convergence; this is for a busy machine.
PORTS_DEADLINE_S = 5.0


@dataclass(frozen=True)
class Plans:
    """Steps while a cluster starts: `before_start` of its processes, and `when_ready`, which gets
    the seconds that are left."""

    before_start: Callable[[core.LocalCluster], None] | None = None
    when_ready: Callable[[client.Cluster, float], Awaitable[None]] | None = None


def up(options: UpOptions) -> None:
    """Start what is missing, deploy the stack, and print the cluster's addresses."""
    plans = Plans()
    of = Home(options.cluster)
    if options.file is not None:
        # A wrong file must not start anything.
        from skep.cli.files.stacks import Sources, read_stack

        there = of.load()
        engine = options.engine or (PROCESS if there is None else there.engine)
        stack = read_stack(Sources([options.file]), engine)
        plans = Plans(when_ready=partial(_deploy, stack, options))
    bring_up(of, options, plans)


async def _deploy(
    stack: ReadStack, options: UpOptions, cluster: client.Cluster, left_s: float
) -> None:
    from skep.cli.commands.stack import deploy_and_wait

    deploy = StackDeployOptions(detach=options.detach, timeout=left_s, quiet=False)
    await deploy_and_wait(cluster, stack, deploy)


def bring_up(of: Home, options: LocalStartOptions, plans: Plans) -> None:
    """Start a cluster as the options of `skep up` say. Raises Failure."""
    try:
        _up(of, options, plans)
    except KeyboardInterrupt:
        raise Failure(
            f"interrupted, but cluster '{of.name}' keeps running: 'skep up{of.option}' continues, "
            f"'skep down{of.option}' stops it",
            Exit.INTERRUPTED,
        ) from None


def _up(of: Home, options: LocalStartOptions, plans: Plans) -> None:
    ends = time.monotonic() + options.timeout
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
        # The block is reserved until the managers listen there.
        _drive(of, cluster, options, plans, ends)
    if warning := core.even_warning(len(cluster.managers())):
        output.note(warning)
    if options.watch:
        # Other commands may change the cluster meanwhile, so the lock is free.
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
    """Show the board until the user ends it."""
    from skep import client
    from skep.cli.cluster import session
    from skep.cli.commands import top

    async def go() -> None:
        where = plan.control_addresses()
        async with client.connect(
            where, identity=str(of.identity), deadline_s=session.CALL_DEADLINE_S
        ) as cluster:
            if top.can_be_live():
                await top.live(cluster, of.name, "q ends this; the cluster goes on running")
            else:
                await top.once(cluster, of.name)

    asyncio.run(go())
    output.note(f"cluster '{of.name}' keeps running; 'skep down{of.option}' stops it")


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

    async def go() -> None:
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
                (view.service.name, places)
                for view in views
                for port in view.service.shown_ports
                if (places := places_of(port, hosts))
            ]
            if not options.detach:
                await _until_open({place for _, places in published for place in places})
            _use(of)
            _say_where(of, plan, leader, published, service_wait.counts(views))
            if options.autolock:
                print(f"\n{autolock.explained(await cluster.autolock.turn_on())}")

    asyncio.run(go())


async def _renew_admin(of: Home, plan: core.LocalCluster, name: str, ends: float) -> None:
    """Have a manager issue a new certificate to the cluster's admin, whose last one has expired.
    The folder has the managers' keys as well. Raises Failure."""
    from skep import client
    from skep.cli.cluster import session
    from skep.identity import certificates
    from skep.identity.adapters.credentials import read_note, write_identity

    folder = of.node(plan.managers()[0]) / "identity"
    while read_note(folder).expires_ns <= time.time_ns() and time.monotonic() < ends:
        # Managers renew theirs first, from what they have on disk.
        processes.check_alive(of, plan)
        await asyncio.sleep(LOOK_PERIOD_S)
    async with client.connect(
        plan.control_addresses(), identity=str(folder), deadline_s=session.CALL_DEADLINE_S
    ) as cluster:
        await _until_ready(of, plan, cluster, ends)
        key = certificates.new_key()
        made = await cluster.people.rotate(name, certificates.public_key(key))
    write_identity(of.identity, made.issued(), key)
    output.note(f"the certificate of admin {name} had expired, and is renewed")


async def _until_ready(
    of: Home, plan: core.LocalCluster, cluster: client.Cluster, ends: float
) -> str:
    """Wait for a leader and for all workers; returns the leader's name. Raises Failure, also when a
    process ends."""
    from skep import client
    from skep.domain.rows.nodes import NodeState

    progress = Progress()
    missing, why = "no leader yet", ""
    try:
        while True:
            processes.check_alive(of, plan)
            try:
                nodes = await cluster.nodes.snapshot(deadline_s=LOOK_DEADLINE_S)
            except (client.Unavailable, client.OutcomeUnknown) as error:
                _check_unlocked(of, plan)
                is_there = isinstance(error, client.Unavailable) and error.answered
                missing = "the managers have not elected a leader yet"
                missing, why = missing if is_there else "no manager takes calls yet", f": {error}"
            else:
                why = ""
                ready = {n.name for n in nodes.nodes if n.state is NodeState.READY}
                late = [node.name for node in plan.workers() if node.name not in ready]
                leaders = [node.name for node in nodes.nodes if node.id == nodes.leader_id]
                if leaders and not late:
                    return leaders[0]
                missing = f"waiting for {', '.join(late) or 'a leader'}"
            progress.say(missing)
            if time.monotonic() > ends:
                raise Failure(
                    f"cluster '{of.name}' is not ready in time: {missing}{why}; its processes go "
                    f"on: see 'skep local ls' and {of.logs}",
                    Exit.TIMED_OUT,
                )
            await asyncio.sleep(LOOK_PERIOD_S)
    finally:
        progress.done()


def _check_unlocked(of: Home, plan: core.LocalCluster) -> None:
    """Raise Failure if managers wait for the unlock key."""
    from skep.cli.commands.autolock import waiting

    names = [name for name, _ in waiting(of, plan)]
    if names:
        raise Failure(
            f"cluster '{of.name}' is locked: {', '.join(names)} wait for the unlock key; "
            f"give it to 'skep unlock{of.option}', then repeat this",
            Exit.REFUSED,
        )


def places_of(port: Port, hosts: list[str]) -> list[tuple[str, int]]:
    """The addresses where a published port accepts connections: its own, or those of all workers;
    none for UDP."""
    if port.published is None or port.protocol is not Protocol.TCP:
        return []
    return [(host, port.published) for host in ([port.host_ip] if port.host_ip else hosts)]


async def _until_open(closed: set[tuple[str, int]]) -> None:
    """Wait until all of these addresses accept connections."""
    ends = time.monotonic() + PORTS_DEADLINE_S
    while closed and time.monotonic() < ends:
        closed = {place for place in closed if not accepts(*place)}
        if closed:
            await asyncio.sleep(LOOK_PERIOD_S)
    if closed:
        listed = ", ".join(f"{host}:{port}" for host, port in sorted(closed))
        output.note(
            f"skep: warning: nothing answers at {listed} yet; another program may hold the port"
        )


def _use(of: Home) -> None:
    """Have later commands use this cluster."""
    before = contextfile.follow(lambda config: contexts.started(config, of.name))
    if before.current not in (None, of.name) and _is_meant(of):
        output.note(
            f"skep: note: commands mean this cluster now; back to the former one: skep context use "
            f"{before.current}"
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
    for service, places in published:
        shown = ((f"[{host}]" if ":" in host else host, port) for host, port in places)
        urls = "  ".join(f"http://{host}:{port}/" for host, port in shown)
        lines.append(f"open      {urls}  ({service})")
    lines += [
        f"page      {page_url(plan.host(plan.managers()[0]))}/ (skep ui --link{name} logs in)",
        f"control   {' '.join(plan.control_addresses())}",
        f"identity  {of.identity}",
        *metrics_lines(plan),
        f"logs      {of.logs}",
        f"look      skep node ls{name}; skep service ls{name}; skep local ls{of.option}",
        f"stop      skep down{of.option}",
    ]
    print("\n".join(lines))


def _is_meant(of: Home) -> bool:
    """Whether commands use this cluster by default."""
    try:
        target = contextfile.target(ClusterOptions())
    except OperationError:
        return False
    return target.managers is None and target.cluster == of.name


def metrics_lines(plan: core.LocalCluster) -> list[str]:
    """Where the processes of a cluster serve their metrics, by kind."""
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
    """Stop a local cluster and remove its folder."""
    of = Home(options.cluster)
    if of.load() is None:
        contextfile.follow(lambda config: contexts.ended(config, of.name))
        if orphans.end(of.folder, local.STOP_GRACE_S):
            print(f"cluster '{of.name}' is down; its folder {of.folder} was gone already")
            return
        others = "".join(f"; for '{name}': skep down --cluster {name}" for name in names())
        print(f"there is no cluster '{of.name}' in {root()}; nothing to stop{others}")
        return
    with of.locked():
        cluster = of.load()
        if cluster is not None:
            local.take_down(of, cluster, output.note)
    contextfile.follow(lambda config: contexts.ended(config, of.name))
    print(f"cluster '{of.name}' is down; its folder {of.folder} is removed")
