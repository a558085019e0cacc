"""`skep node ...`. Handlers import their own dependencies, to keep startup fast."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from skep import client
from skep.cli.cluster import session
from skep.cli.context import contextfile
from skep.cli.errors import Exit, Failure, as_failure
from skep.cli.parser.machine import (
    DRAIN_TIMEOUT_S,
    NodeDuplicateOptions,
    NodeInspectOptions,
    NodeListOptions,
    NodeRemoveOptions,
    NodeRoleOptions,
    NodeTasksOptions,
    NodeUpdateOptions,
)
from skep.cli.parser.options import require_node
from skep.cli.terminal import output
from skep.cli.views import shown
from skep.client import Cluster
from skep.client.budgets import budget_waits
from skep.client.cluster import get_caller
from skep.discovery.local import core
from skep.discovery.local.home import Home
from skep.domain.base import SECOND_NS
from skep.domain.messages.control import OverrideScope
from skep.domain.rows.nodes import Availability, Node, NodeRole
from skep.domain.rows.objects import Task


@session.on_cluster
async def ls(cluster: Cluster, options: NodeListOptions) -> None:
    """List nodes."""
    await shown.show(cluster, "node.ls", options)


async def _report_running_jobs(cluster: Cluster, nodes: Sequence[Node]) -> None:
    """Print a note for each drained node that is still running jobs.

    The note includes the job deadline and the command that stops the jobs.
    """
    from skep.explain import drains

    for node in nodes:
        if node.jobs_end_at_ns is not None:
            tasks = await cluster.tasks.list(node=node.id)
            if text := drains.jobs_text(node, tasks):
                output.note(f"{node.name} {text}; {drains.stop_jobs_advice(node).render()}")


async def _report_budgets(cluster: Cluster, nodes: Sequence[Node]) -> None:
    """Print a note for each drained node with tasks that a disruption budget may keep running."""
    from skep.explain import drains

    views = await cluster.services.list() if nodes else ()
    for node in nodes:
        if text := drains.budgets_text(node, await cluster.tasks.list(node=node.id), views):
            command = f"skep node update {node.name} --availability drain --wait"
            output.note(f"{text}; to follow the drain: {command}")


@session.on_cluster
async def inspect(cluster: Cluster, options: NodeInspectOptions) -> None:
    """Display nodes in full or as a summary."""
    if not options.pretty:
        await shown.show(cluster, "node.inspect", options)
        return
    from skep.cli.views import pretty

    nodes = [await cluster.nodes.get(ref) for ref in options.refs]
    managers = await cluster.managers.snapshot()
    texts = [
        pretty.node_text(n, managers, await cluster.tasks.list(node=n.id, include_extra=True))
        for n in nodes
    ]
    print("\n\n".join(texts))


@session.on_cluster
async def ps(cluster: Cluster, options: NodeTasksOptions) -> None:
    """List the tasks on nodes."""
    await shown.show(cluster, "node.ps", options)


def update(options: NodeUpdateOptions) -> None:
    """Update nodes. With --wait, wait until they are drained."""
    from skep.cli.spec.lists import named_values

    labels = dict(named_values("--label-add", options.label_add, expected="KEY=VALUE"))
    is_drain = options.availability == Availability.DRAIN.value
    _check_drain_flags(options, is_drain)
    if not (labels or options.label_rm or options.availability) and options.node_timeout_s is None:
        raise Failure(
            "nothing to update; use --availability, --label-add, --label-rm or --node-timeout",
            Exit.USAGE,
        )
    _check_wait(options)

    async def script(cluster: Cluster) -> None:
        # Validate first, so that a misspelled name or a missing label leaves all nodes unchanged.
        nodes = [await cluster.nodes.get(ref) for ref in options.refs]
        for node in nodes:
            _check_labels(node, options.label_rm)
        if is_drain:
            await _prepare_drain(cluster, nodes, options)
        changed = []
        availability = Availability(options.availability) if options.availability else None
        for old in nodes:
            # Forcing the drain of a reboot must not leave the node drained afterward.
            is_forced_reboot = (
                options.ignore_budget and old.reboot and old.availability is availability
            )
            node = await cluster.nodes.update(
                old.id,
                availability=None if is_forced_reboot else availability,
                labels_set=labels,
                labels_removed=tuple(options.label_rm),
                job_deadline_s=options.job_deadline_s,
                node_timeout_s=options.node_timeout_s,
            )
            if options.ignore_budget:
                await cluster.budgets.override(OverrideScope.NODE, node.id)
            changed.append(node)
            print(node.name, flush=True)
        if options.wait:
            await _wait_until_drained(cluster, changed, options.wait_s)
        elif is_drain:
            await _report_running_jobs(cluster, changed)
            await _report_budgets(cluster, () if options.ignore_budget else changed)

    session.run(options, script)


def _check_drain_flags(options: NodeUpdateOptions, is_drain: bool) -> None:
    if options.job_deadline_s is not None and not is_drain:
        raise Failure("--job-deadline requires --availability drain", Exit.USAGE)
    if options.ignore_budget and not is_drain:
        raise Failure("--force requires --availability drain", Exit.USAGE)
    if options.move_volumes and not is_drain:
        raise Failure("--move-volumes requires --availability drain", Exit.USAGE)
    if (options.overwrite or options.no_retain) and not options.move_volumes:
        flag = "--overwrite" if options.overwrite else "--no-retain"
        raise Failure(f"{flag} requires --move-volumes", Exit.USAGE)


async def _prepare_drain(
    cluster: Cluster, nodes: Sequence[Node], options: NodeUpdateOptions
) -> None:
    from skep.cli.cluster import moves

    prompt = not (options.yes or options.ignore_budget)
    await moves.confirm_drain(cluster, nodes, prompt=prompt, move_volumes=options.move_volumes)
    if options.move_volumes:
        started = await cluster.moves.drain(
            options.refs,
            overwrite=options.overwrite,
            no_retain=options.no_retain,
            ignore_budget=options.ignore_budget,
        )
        await moves.follow_moves(cluster, started)


def _check_wait(options: NodeUpdateOptions) -> None:
    if options.wait and options.availability != Availability.DRAIN.value:
        raise Failure("--wait requires --availability drain", Exit.USAGE)
    if options.wait_s is not None and not options.wait:
        raise Failure("--timeout requires --wait", Exit.USAGE)
    if options.wait_s == 0:
        raise Failure(
            "--timeout must be greater than 0; omit --wait to return immediately", Exit.USAGE
        )


def _check_labels(node: Node, removed: Sequence[str]) -> None:
    keys = [key for key, _ in node.labels]
    for key in removed:
        if key not in keys:
            existing = ", ".join(keys) or "none"
            problem = f"label '{key}' not found on {node.name}; existing labels: {existing}"
            raise Failure(f"--label-rm: {problem}", Exit.USAGE)


async def _wait_until_drained(
    cluster: Cluster, nodes: Sequence[Node], requested_timeout_s: float | None
) -> None:
    from skep.cli.cluster import moves
    from skep.cli.views import convergence

    names = [node.name for node in nodes]
    timeout_s = job_timeout_s = requested_timeout_s or DRAIN_TIMEOUT_S
    if requested_timeout_s is None:
        # Use the time of the update as a lower bound for the managers' clock.
        remaining_ns = max((node.jobs_end_at_ns or 0) - node.updated_at_ns for node in nodes)
        job_timeout_s += max(remaining_ns, 0) / SECOND_NS
    progress = output.Progress()

    async def report(tasks: tuple[Task, ...]) -> None:
        waits = budget_waits(await cluster.services.list())
        progress.lines([convergence.drain_line(node, tasks, waits) for node in nodes])

    try:
        await cluster.wait_drained(
            [node.id for node in nodes],
            timeout_s=timeout_s,
            job_timeout_s=job_timeout_s,
            progress=report,
            pause_for_budget=requested_timeout_s is None,
        )
    except client.NotConverged as error:
        failure = as_failure(error)
        assert failure is not None
        failure.steps = tuple(
            [(f"skep node ps {name}", "list the remaining tasks") for name in names]
            + [("skep service ls", "check for services that are failing on other nodes")]
        )
        raise failure from None
    finally:
        progress.keep()
    await moves.report_stranded(cluster, nodes)
    progress.done(f"verify: {', '.join(names)} drained")


def promote(options: NodeRoleOptions) -> None:
    """Promote nodes to managers, and wait until they are voters."""
    _set_role(options, NodeRole.MANAGER)


def demote(options: NodeRoleOptions) -> None:
    """Demote managers to workers."""
    _set_role(options, NodeRole.WORKER)


def _set_role(options: NodeRoleOptions, role: NodeRole) -> None:
    from skep.cli.cluster.service_wait import AGENT_LOGS, wait_until_voter

    target = contextfile.target(options)
    if target.managers is None and role is NodeRole.MANAGER:
        raise Failure(
            "cannot promote a worker of a local cluster; use 'skep node add --role manager'",
            Exit.USAGE,
        )
    if target.managers is None:
        from skep.cli.commands import local_managers

        local_managers.remove(options, Home(target.cluster))
        return

    async def script(cluster: Cluster) -> None:
        before = await cluster.managers.list()
        nodes = [await cluster.nodes.get(ref) for ref in options.refs]
        # Check all nodes first, so that a rejection leaves the managers unchanged.
        for node in nodes if role is NodeRole.MANAGER else ():
            for warning in await cluster.membership.check_promotion(node.id):
                output.warn(warning)
        for node in nodes:
            await cluster.membership.set_role(node.id, role)
            if role is NodeRole.MANAGER and not options.detach:
                await wait_until_voter(cluster, node.id, node.name, options.timeout, AGENT_LOGS)
            print(node.name, flush=True)
        demoted = {node.id for node in nodes} if role is NodeRole.WORKER else ()
        after = await session.managers_without(cluster, demoted)
        contextfile.update_managers(target, before, after)
        if warning := core.even_warning(len(after)):
            output.note(warning)

    session.run(options, script)


@session.on_cluster
async def resolve_duplicate(cluster: Cluster, options: NodeDuplicateOptions) -> None:
    """Delete the record of a duplicate, or replace the node's current machine with it."""
    if options.keep == "original":
        print((await cluster.nodes.dismiss_duplicate(options.ref, options.duplicate)).name)
        return
    node = await cluster.nodes.accept_duplicate(options.ref, options.duplicate, force=options.force)
    print(node.name)
    output.note(
        f"{node.current_machine.address} will become {node.name} when its agent next connects, "
        "using the data on that machine (tasks wait if their data is missing or outdated); "
        f"{node.duplicates[-1].machine.address} is locked out"
    )


def rm(options: NodeRemoveOptions) -> None:
    """Remove nodes permanently."""
    from skep.cli.cluster import storage_notes

    ids = set[str]()
    target = contextfile.target(options)
    if target.managers is None:
        require_node()

    async def script(cluster: Cluster) -> None:
        nodes = await cluster.nodes.list() if get_caller(cluster).uses_ssh else ()
        for ref in options.refs:
            removed = await cluster.nodes.remove(ref, force=options.force)
            ids.add(removed.id)
            if hosts := {node.description.address for node in nodes if node.id == removed.id}:
                contextfile.remove_servers(target, hosts)
            print(removed.name or removed.id)
            if options.force:
                await storage_notes.print_losses(cluster, removed.name)

    try:
        session.run(options, script)
    finally:
        if ids and target.managers is None:
            _stop_local_workers(Home(target.cluster), ids)


def _stop_local_workers(home: Home, ids: Collection[str]) -> None:
    """Stop workers that were removed from a local cluster. This is the equivalent of `skep
    leave`.
    """
    from skep.localcluster import cluster as local

    with home.locked():
        for node in home.require().workers():
            if node.node_id in ids:
                local.reset_worker(home, home.require(), node, output.note)
                output.note(
                    f"{node.name} was stopped; run 'skep local start {node.name}' to rejoin it"
                )
