"""`skep stack ls`."""

from __future__ import annotations

from skep.cli.cluster import session
from skep.cli.parser.stack import StackListOptions
from skep.cli.views import shown
from skep.client import Cluster


@session.on_cluster
async def ls(cluster: Cluster, options: StackListOptions) -> None:
    """List stacks."""
    await shown.show(cluster, "wholestack.ls", options)
