"""`skep cluster resume`, which, unlike a restore, works from any machine."""

from __future__ import annotations

from skep.cli.cluster import session
from skep.cli.parser.disaster_recovery import ResumeOptions
from skep.cli.terminal import output
from skep.client import Cluster
from skep.explain.text import printable


@session.on_cluster
async def resume(cluster: Cluster, options: ResumeOptions) -> None:
    """Take control of the nodes that are ahead, or end the pause that follows a restore."""
    response = await cluster.recovery.resume(force=options.force)
    if response.nodes:
        print(f"These nodes follow the managers again: {', '.join(sorted(response.nodes))}")
    else:
        print(
            "Deploys from Git, image updates, backup schedules, retention, scheduled jobs and "
            "notifications are active."
        )
    for problem in response.problems:
        output.warn(printable(problem))
