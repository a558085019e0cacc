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
from skep.domain.messages.control import StackStatus, StackView
from skep.domain.rows.objects import Service
from skep.explain.text import printable


@session.on_cluster
async def approve(cluster: Cluster, options: ApproveOptions) -> None:
    """Promote a release, and wait for it and for the rest of its stack's deploy."""
    deploy = await find_deploy(cluster, options.ref)
    service = await cluster.services.promote(options.ref, revision=options.revision)
    print(service.name, flush=True)
    if options.detach:
        return
    if deploy is None:
        await _converge(cluster, service, options)
        return
    stack = deploy.stack
    limits = await service_wait.compute_limits(cluster, options.timeout, stack.spec.services)
    view = await stack_wait.wait(
        cluster, stack, limits, stable_s=0.0, quiet=options.quiet, revision=deploy.revision or None
    )
    for line in () if options.quiet else url_lines(view):
        output.note(line)  # Stdout has only the service's name.


async def abort(cluster: Cluster, options: ServiceRollbackOptions) -> None:
    """Abort the release of `options.revision`. Without one, nothing else is rolled back."""
    if options.to is not None or options.use_local or options.use_node:
        raise Failure("--revision cannot be used with --to, --use-local or --use-node", Exit.USAGE)
    deploy = await find_deploy(cluster, options.ref)
    service = await cluster.services.abort(options.ref, revision=options.revision)
    print(service.name, flush=True)
    output.notes(service.notes)
    if not options.detach:
        await follow_abort(cluster, service, deploy, options)


async def follow_abort(
    cluster: Cluster, service: Service, deploy: StackView | None, options: RolloutOptions
) -> None:
    """Wait until an aborted release, and the rest of its deploy, are rolled back."""
    if deploy is not None:
        stack = deploy.stack
        limits = await service_wait.compute_limits(cluster, options.timeout, stack.spec.services)
        reporter = stack_wait.Reporter(cluster, Changes(stack, None), limits, quiet=options.quiet)
        try:
            with contextlib.closing(reporter):
                await cluster.stacks.wait(
                    stack.id,
                    timeout_s=limits.total_s,
                    progress=reporter.report,
                    revision=deploy.revision or None,
                )
        except RolledBack as error:
            output.note(printable(str(error)))
        service = (await cluster.services.get(service.id)).service
    await _converge(cluster, service, options)


async def _converge(cluster: Cluster, service: Service, options: RolloutOptions) -> None:
    limits = await service_wait.compute_limits(cluster, options.timeout, [service.spec])
    revisions = {service.id: service.revision}
    await service_wait.converge(cluster, revisions, limits, quiet=options.quiet)


async def find_deploy(cluster: Cluster, ref: str) -> StackView | None:
    """Return the view of the deploy in progress that includes a service, if there is one."""
    service = (await cluster.services.get(ref)).service
    stack = None if service.stack_id is None else await cluster.stacks.get(service.stack_id)
    for change in stack.update.services if stack and stack.update else ():
        if stack and change.name == service.name and change.revision:
            view = await cluster.stacks.status(stack.id, revision=change.revision)
            return view if view.status is StackStatus.UPDATING else None
    return None
