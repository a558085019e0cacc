"""`skep local up` and `skep local down`: start and remove a local cluster."""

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
from skep.cli.parser.cluster import LocalDownOptions, LocalStartOptions, LocalUpOptions
from skep.cli.parser.stack import StackDeployOptions
from skep.cli.terminal import output
from skep.cli.terminal.output import Progress
from skep.discovery import contexts
from skep.discovery.local import core, processes
from skep.discovery.local.home import Home, accepts_connections, names, root
from skep.domain.address import endpoint_url, parse_address, web_ui_url
from skep.domain.spec.service import DOCKER, PROCESS, Port, Protocol
from skep.errors import OperationError
from skep.explain.text import pluralize
from skep.localcluster import cluster as local
from skep.localcluster import dockerhost, orphans

if TYPE_CHECKING:
    from skep import client
    from skep.stackfile import ParsedStack

# Checking processes and managers takes milliseconds.
POLL_INTERVAL_S = 0.2
POLL_DEADLINE_S = 1.0
# Published ports normally open within milliseconds of convergence. This allows for a busy machine.
PORTS_DEADLINE_S = 5.0


@dataclass(frozen=True)
class StartHooks:
    """Callbacks that run while a local cluster starts."""

    before_start: Callable[[core.LocalCluster], None] | None = None
    """Called before the processes are started."""
    when_ready: Callable[[client.Cluster, float], Awaitable[None]] | None = None
    """Called once the cluster is ready, with the remaining timeout in seconds."""


def up(options: LocalUpOptions) -> None:
    """Start any missing processes, deploy the stack, and print the cluster's addresses."""
    hooks = StartHooks()
    home = Home(options.cluster)
    if options.file is not None:
        # Read the file first, so that an invalid file starts nothing.
        from skep.cli.files.stack_loading import Sources, read_stack

        existing = home.load()
        engine = options.engine or (PROCESS if existing is None else existing.engine)
        stack = read_stack(Sources([options.file]), engine)
        hooks = StartHooks(when_ready=partial(_deploy, stack, options))
    bring_up(home, options, hooks)


async def _deploy(
    stack: ParsedStack, options: LocalUpOptions, cluster: client.Cluster, remaining_s: float
) -> None:
    from skep.cli.commands.stack import deploy_and_wait

    deploy = StackDeployOptions(detach=options.detach, timeout=remaining_s, quiet=False)
    await deploy_and_wait(cluster, stack, deploy)


def bring_up(home: Home, options: LocalStartOptions, hooks: StartHooks) -> None:
    """Start a local cluster with the options of `skep local up`. Raises Failure."""
    try:
        _up(home, options, hooks)
    except KeyboardInterrupt:
        raise Failure(
            f"interrupted, but cluster '{home.name}' is still running; run 'skep local up"
            f"{home.option}' to resume, or 'skep local down{home.option}' to stop it",
            Exit.INTERRUPTED,
        ) from None


def _up(home: Home, options: LocalStartOptions, hooks: StartHooks) -> None:
    from skep.identity.adapters.credentials import check_identity_release

    check_identity_release(home.identity)
    deadline = time.monotonic() + options.timeout
    with home.locked(), local.open_cluster(home, _desired_cluster(options)) as cluster:
        if cluster.docker:
            dockerhost.check_engine(
                cluster.docker, output.warn, is_kernel=cluster.plane is core.Plane.KERNEL
            )
        if hooks.before_start is not None:
            hooks.before_start(cluster)
        started = local.start(home, cluster, core.processes(cluster), output.warn)
        if started:
            names = ", ".join(process.name for process in started)
            output.note(f"started {names}")
        # The address block stays reserved until the managers are listening.
        _finish_startup(home, cluster, options, hooks, deadline)
    if warning := core.even_warning(len(cluster.managers())):
        output.note(warning)
    if options.watch:
        # Release the lock before showing the dashboard, so that other commands can change the
        # cluster.
        _watch(home, cluster)


def _desired_cluster(options: LocalStartOptions) -> core.ClusterOptions:
    plane = None if options.plane is None else core.Plane(options.plane)
    docker = dockerhost.select_host(options.docker_host) if options.engine == DOCKER else ""
    return core.ClusterOptions(
        options.managers,
        options.workers,
        plane,
        options.vip,
        options.engine,
        docker,
        options.ports,
    )


def _watch(home: Home, plan: core.LocalCluster) -> None:
    """Run the dashboard until the user quits."""
    from skep import client
    from skep.cli.cluster import session
    from skep.cli.commands import top

    async def run_dashboard() -> None:
        addresses = plan.control_addresses()
        async with client.connect(
            addresses, identity=str(home.identity), deadline_s=session.CALL_DEADLINE_S
        ) as cluster:
            if top.can_be_live():
                await top.run_live(cluster, home.name, "press q to quit; the cluster keeps running")
            else:
                await top.print_once(cluster, home.name)

    asyncio.run(run_dashboard())
    output.note(
        f"cluster '{home.name}' is still running; run 'skep local down{home.option}' to stop it"
    )


def _finish_startup(
    home: Home,
    plan: core.LocalCluster,
    options: LocalStartOptions,
    hooks: StartHooks,
    deadline: float,
) -> None:
    from skep import client
    from skep.cli.cluster import session
    from skep.cli.commands import autolock

    async def finish() -> None:
        addresses = plan.control_addresses()
        if (expired := expiry.read(str(home.identity))) is not None and expiry.is_expired(expired):
            await _renew_admin(home, plan, expired.identity.name, deadline)
        async with client.connect(
            addresses, identity=str(home.identity), deadline_s=session.CALL_DEADLINE_S
        ) as cluster:
            leader = await _wait_until_ready(home, plan, cluster, deadline)
            if hooks.when_ready is not None:
                await hooks.when_ready(cluster, max(0.0, deadline - time.monotonic()))
            views = await cluster.services.list()
            hosts = [plan.host(node) for node in plan.workers()]
            published = [
                (view.service.name, endpoints)
                for view in views
                for port in view.service.effective_ports
                if (endpoints := published_addresses(port, hosts))
            ]
            if not options.detach:
                await _wait_until_open(
                    {endpoint for _, endpoints in published for endpoint in endpoints}
                )
            _make_current(home)
            _print_summary(home, plan, leader, published, service_wait.format_counts(views))
            if options.autolock:
                print(f"\n{autolock.format_unlock_key(await cluster.autolock.enable())}")

    asyncio.run(finish())


async def _renew_admin(home: Home, plan: core.LocalCluster, name: str, deadline: float) -> None:
    """Renew the expired certificate of the cluster's admin. Raises Failure.

    This authenticates as a manager, using the manager keys in the cluster's directory.
    """
    from skep import client
    from skep.cli.cluster import session
    from skep.identity import certificates
    from skep.identity.adapters.credentials import read_identity_metadata, write_identity

    identity_dir = home.node_dir(plan.managers()[0]) / "identity"
    while (
        read_identity_metadata(identity_dir).expires_at_ns <= time.time_ns()
        and time.monotonic() < deadline
    ):
        # Managers first renew their own certificates, using the state on disk.
        processes.check_alive(home, plan)
        await asyncio.sleep(POLL_INTERVAL_S)
    async with client.connect(
        plan.control_addresses(), identity=str(identity_dir), deadline_s=session.CALL_DEADLINE_S
    ) as cluster:
        await _wait_until_ready(home, plan, cluster, deadline)
        key = certificates.new_key()
        response = await cluster.users.rotate(name, certificates.public_key(key))
    write_identity(home.identity, response.to_issued_identity(), key)
    output.note(f"renewed the expired certificate of admin {name}")


async def _wait_until_ready(
    home: Home, plan: core.LocalCluster, cluster: client.Cluster, deadline: float
) -> str:
    """Wait for a leader, all workers and each manager's first status; return the leader's name.

    Raises Failure on timeout or if a process exits.
    """
    from skep import client
    from skep.domain.rows.nodes import NodeState

    progress = Progress()
    status, reason = "no leader yet", ""
    try:
        while True:
            processes.check_alive(home, plan)
            try:
                nodes = await cluster.nodes.snapshot(deadline_s=POLL_DEADLINE_S)
            except (client.Unavailable, client.OutcomeUnknown) as error:
                _check_unlocked(home, plan)
                has_responded = isinstance(error, client.Unavailable) and error.reachable
                status = "the managers have not elected a leader yet"
                status, reason = (
                    status if has_responded else "no manager is accepting requests yet",
                    f": {error}",
                )
            else:
                reason = ""
                states = {node.name: node.state for node in nodes.nodes}
                pending = [
                    *(n.name for n in plan.managers() if states.get(n.name) is NodeState.UNKNOWN),
                    *(n.name for n in plan.workers() if states.get(n.name) is not NodeState.READY),
                ]
                leaders = [node.name for node in nodes.nodes if node.id == nodes.leader_id]
                if leaders and not pending:
                    return leaders[0]
                status = f"waiting for {', '.join(pending) or 'a leader'}"
            progress.update(status)
            if time.monotonic() > deadline:
                raise Failure(
                    f"timed out waiting for cluster '{home.name}': {status}{reason}; its processes "
                    f"are still running: see 'skep local ls' and {home.logs}",
                    Exit.TIMED_OUT,
                )
            await asyncio.sleep(POLL_INTERVAL_S)
    finally:
        progress.done()


def _check_unlocked(home: Home, plan: core.LocalCluster) -> None:
    """Raise Failure if any manager is waiting for the unlock key."""
    from skep.cli.commands.autolock import locked_managers

    names = [name for name, _ in locked_managers(home, plan)]
    if names:
        raise Failure(
            f"cluster '{home.name}' is locked: the unlock key is required by {', '.join(names)}; "
            f"run 'skep unlock{home.option}' and try again",
            Exit.REFUSED,
        )


def published_addresses(port: Port, hosts: list[str]) -> list[tuple[str, int]]:
    """Return the addresses on which a published port accepts connections.

    That is the port's host IP if it has one, and otherwise all workers. UDP ports have none.
    """
    if port.published is None or port.protocol is not Protocol.TCP:
        return []
    return [(host, port.published) for host in ([port.single_ip] if port.single_ip else hosts)]


async def _wait_until_open(closed: set[tuple[str, int]]) -> None:
    """Wait until all of these addresses accept connections."""
    deadline = time.monotonic() + PORTS_DEADLINE_S
    while closed and time.monotonic() < deadline:
        closed = {address for address in closed if not accepts_connections(*address)}
        if closed:
            await asyncio.sleep(POLL_INTERVAL_S)
    if closed:
        listed = ", ".join(f"{host}:{port}" for host, port in sorted(closed))
        output.note(
            f"skep: warning: cannot connect to {listed} yet; the port may be in use by another "
            "process"
        )


def _make_current(home: Home) -> None:
    """Make this cluster the current context."""
    before = contextfile.try_update(lambda config: contexts.use_local_cluster(config, home.name))
    if before.current not in (None, home.name) and _is_current(home):
        output.note(
            "skep: note: this cluster is now the current context; to switch back, run: skep "
            f"context use {before.current}"
        )


def _print_summary(
    home: Home,
    plan: core.LocalCluster,
    leader: str,
    published: list[tuple[str, list[tuple[str, int]]]],
    counts: str,
) -> None:
    name = "" if _is_current(home) else f" --cluster {home.name}"
    lines = [
        f"cluster '{home.name}' is up: {pluralize(len(plan.managers()), 'manager')} "
        f"(leader {leader}), {pluralize(len(plan.workers()), 'worker')}",
        f"services  {counts}",
    ]
    for service, addresses in published:
        endpoints = ((f"[{host}]" if ":" in host else host, port) for host, port in addresses)
        urls = "  ".join(f"http://{host}:{port}/" for host, port in endpoints)
        lines.append(f"open      {urls}  ({service})")
    lines += [
        f"web UI    {web_ui_url(plan.host(plan.managers()[0]))}/ (log in with: skep ui "
        f"--link{name})",
        f"control   {' '.join(plan.control_addresses())}",
        f"identity  {home.identity}",
        *metrics_lines(plan),
        f"logs      {home.logs}",
        f"status    skep node ls{name}; skep service ls{name}; skep local ls{home.option}",
        f"stop      skep local down{home.option}",
    ]
    print("\n".join(lines))


def _is_current(home: Home) -> bool:
    """Return whether commands use this cluster by default."""
    try:
        target = contextfile.target(ClusterOptions())
    except OperationError:
        return False
    return target.managers is None and target.cluster == home.name


def metrics_lines(plan: core.LocalCluster) -> list[str]:
    """Return the metrics URLs of the cluster's processes, one line per kind."""
    lines = []
    for kind in core.Kind:
        urls = [
            f"{endpoint_url(parse_address(core.metrics_address(plan, process)))}/metrics"
            for process in core.processes(plan)
            if process.kind is kind
        ]
        if urls:
            lines.append(f"metrics   {kind.name.lower():<8}  {' '.join(urls)}")
    return lines


def down(options: LocalDownOptions) -> None:
    """Stop a local cluster and remove its directory."""
    home = Home(options.cluster)
    if home.load() is None:
        contextfile.try_update(lambda config: contexts.remove_local_cluster(config, home.name))
        if orphans.terminate(home.directory, local.STOP_GRACE_S):
            print(
                f"cluster '{home.name}' is down; its directory {home.directory} was already removed"
            )
            return
        hints = "".join(f"; for '{name}': skep local down --cluster {name}" for name in names())
        print(f"cluster '{home.name}' not found in {root()}; nothing to stop{hints}")
        return
    with home.locked():
        cluster = home.load()
        if cluster is not None:
            local.tear_down(home, cluster, output.note)
    contextfile.try_update(lambda config: contexts.remove_local_cluster(config, home.name))
    print(f"cluster '{home.name}' is down; removed {home.directory}")
