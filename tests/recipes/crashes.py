"""Kills selected members, optionally with the loss of a volume."""

from __future__ import annotations

from collections.abc import Collection

from tests.recipes.deployment import Deployment

# `docker pause` has hung here, so signals stop the member. Some processes may already have exited.
_ERASE = """
kill -STOP $(docker top "$0" -o pid | tail -n +2) || true
volume=$(docker inspect --format '{{range .Mounts}}{{if .Name}}{{.Source}}{{end}}{{end}}' "$0")
find "${volume:?}" -mindepth 1 ! -name .erlang.cookie -delete
"""


def kill_members(deployment: Deployment, hostnames: Collection[str], *, erase: str = "") -> None:
    """Kill the members with these hostnames, after erasing the volume of the member `erase`."""
    members = {
        hostname: (node, container)
        for node in deployment.nodes
        for container, hostname in deployment.list_containers(node).items()
    }
    if erase:
        node, container = members[erase]
        node.execute("sh", "-ec", _ERASE, container)
    for hostname in hostnames:
        node, container = members[hostname]
        node.execute("docker", "kill", container)
