"""`skep stack ls` and `skep stack wait`."""

from __future__ import annotations

from skep.cli.cluster import session
from skep.cli.parser.stack import StackListOptions, StackWaitOptions
from skep.cli.views import shown
from skep.client import Cluster

# Stability period for new services. Most startup failures occur within this time.
NEW_SERVICE_S = 1.0


@session.on_cluster
async def ls(cluster: Cluster, options: StackListOptions) -> None:
    """List stacks."""
    await shown.show(cluster, "wholestack.ls", options)


@session.on_cluster
async def wait(cluster: Cluster, options: StackWaitOptions) -> None:
    """Wait until a stack has converged on its latest deploy."""
    from skep.cli.cluster import service_wait, stack_wait

    status = await cluster.stacks.status(options.ref)
    specs = [view.service.spec for view in status.services]
    limits = await service_wait.compute_limits(cluster, options.timeout, specs)
    await stack_wait.wait(
        cluster, status.stack, limits, stable_s=NEW_SERVICE_S, quiet=options.quiet
    )
