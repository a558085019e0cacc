"""Announces a change to the cluster's network settings, and waits for the nodes."""

from __future__ import annotations

from skep.cli.errors import Exit, Failure
from skep.cli.terminal import output
from skep.client import Cluster
from skep.domain.messages.control import NetworkView
from skep.domain.rows.nodes import NodeState
from skep.explain import diagnosis, text

# A node that is down would use up the timeout of every diagnosis, so this allows for several.
DEADLINE_S = 90.0
PERIOD_S = 1.0
INGRESS_NOTICE = (
    "changing the ingress subnet closes the connections to published ports, and interrupts "
    "encrypted traffic between nodes for a few seconds; tasks keep running"
)
MTU_NOTICE = "changing the MTU can stall large transfers for a few seconds; tasks keep running"


async def wait_until_applied(cluster: Cluster) -> NetworkView:
    """Wait until every node that is up matches the managers, and return the ingress network.

    Raises:
        Failure: A node reports a problem for `DEADLINE_S`.
    """
    deadline = cluster.clock.now() + DEADLINE_S
    while True:
        await cluster.clock.sleep(PERIOD_S)
        ingress = next(view for view in await cluster.networks.list() if view.network.is_ingress)
        nodes = await cluster.nodes.list()
        down = sorted(node.name for node in nodes if node.state is not NodeState.READY)
        version = max(ingress.network.version, (await cluster.info()).cluster.version)
        response = await cluster.networks.diagnose()
        names = {str(node.id): node.name for node in nodes}
        report = diagnosis.build_report(response, names, min(version, response.version))
        pending = [
            f"{entry.node}: {problem}"
            for entry in report.nodes
            if entry.node not in down
            for problem in _list_problems(entry, min(version, response.version))
        ]
        if not pending and not ingress.network.is_renumbering:
            break
        if cluster.clock.now() > deadline:
            reason = text.printable(next(iter(pending), "addresses are still being allocated"))
            raise Failure(
                f"the setting was changed, but does not work everywhere yet: {reason}; see 'skep "
                "network doctor'",
                Exit.TIMED_OUT,
            )
    if down:
        output.note(f"nodes that are down apply the change when they return: {', '.join(down)}")
    return ingress


def _list_problems(node: diagnosis.NodeReport, version: int) -> tuple[str, ...]:
    if node.unresponsive_reason or (node.applied_version or 0) < version:
        return (node.unresponsive_reason or "netproxy has not applied it",)
    return (*node.paths, *node.differences)


async def warn_of_hostnames(cluster: Cluster, ingress: NetworkView) -> None:
    """Name the services whose hostnames still resolve to their old ingress addresses."""
    for service in await cluster.services.list():
        if service.service.name in ingress.services and not service.service.spec.task.networks:
            name = service.service.name
            output.warn(
                f"{name} has no other network, so its tasks' hostnames still resolve to their old "
                f"addresses; if it depends on them, run: skep service update --force {name}"
            )
