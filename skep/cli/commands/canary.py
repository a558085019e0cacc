"""`skep service approve`, and waiting for a release that `skep service rollback` has aborted."""

from __future__ import annotations

import contextlib

from skep.cli.cluster import service_wait, session, stack_wait
from skep.cli.errors import Exit, Failure
from skep.cli.options import RolloutOptions
from skep.cli.parser.canary import ApproveOptions
from skep.cli.parser.service import ServiceRollbackOptions
from skep.cli.terminal import output
from skep.cli.views.deploy import Changes, url_lines
from skep.client import Cluster, RolledBack
from skep.domain.rows.objects import Service
from skep.domain.rows.stacks import Stack
from skep.domain.rows.updates import UpdateState
from skep.explain.text import printable


@session.on_cluster
async def approve(cluster: Cluster, options: ApproveOptions) -> None:
    """Promote a release, and wait for it and for the rest of its stack's deploy."""
    stack = await find_deploying_stack(cluster, options.ref)
    service = await cluster.services.promote(options.ref, revision=options.revision)
    print(service.name, flush=True)
    if options.detach:
        return
    if stack is None:
        await _converge(cluster, service, options)
        return
    limits = await service_wait.compute_limits(cluster, options.timeout, stack.spec.services)
    view = await stack_wait.wait(cluster, stack, limits, stable_s=0.0, quiet=options.quiet)
    for line in () if options.quiet else url_lines(view):
        output.note(line)  # Stdout has only the service's name.


async def abort(cluster: Cluster, options: ServiceRollbackOptions) -> None:
    """Abort the release of `options.revision`. Without one, nothing else is rolled back."""
    if options.to is not None or options.use_local or options.use_node:
        raise Failure("--revision cannot be used with --to, --use-local or --use-node", Exit.USAGE)
    stack = await find_deploying_stack(cluster, options.ref)
    service = await cluster.services.abort(options.ref, revision=options.revision)
    print(service.name, flush=True)
    output.notes(service.notes)
    if not options.detach:
        await follow_abort(cluster, service, stack, options)


async def follow_abort(
    cluster: Cluster, service: Service, stack: Stack | None, options: RolloutOptions
) -> None:
    """Wait until an aborted release, and the rest of the deploy of `stack`, are rolled back."""
    if stack is not None:
        limits = await service_wait.compute_limits(cluster, options.timeout, stack.spec.services)
        reporter = stack_wait.Reporter(cluster, Changes(stack, None), limits, quiet=options.quiet)
        try:
            with contextlib.closing(reporter):
                await cluster.stacks.wait(
                    stack.id,
                    timeout_s=limits.total_s,
                    progress=reporter.report,
                    revision=stack.revision,
                )
        except RolledBack as error:
            update = (await cluster.stacks.get(stack.id)).update
            if update is not None and update.state.is_paused:
                raise
            output.note(printable(str(error)))
        service = (await cluster.services.get(service.id)).service
    await _converge(cluster, service, options)


async def _converge(cluster: Cluster, service: Service, options: RolloutOptions) -> None:
    limits = await service_wait.compute_limits(cluster, options.timeout, [service.spec])
    revisions = {service.id: service.revision}
    await service_wait.converge(cluster, revisions, limits, quiet=options.quiet)


async def find_deploying_stack(cluster: Cluster, ref: str) -> Stack | None:
    """Return the service's stack if a deploy in progress includes the service."""
    service = (await cluster.services.get(ref)).service
    stack = None if service.stack_id is None else await cluster.stacks.get(service.stack_id)
    if stack is None or stack.update is None or stack.update.state is not UpdateState.UPDATING:
        return None
    return stack if any(change.name == service.name for change in stack.update.services) else None
