"""Object names for shell completion."""

from __future__ import annotations

from skep.client import Cluster


async def names(cluster: Cluster, kind: str, service: str) -> list[str]:
    """Return the names of all objects of a kind, such as "services", allowing stale reads.

    For the kind "revisions", return the revision numbers of `service`, which is a stack for
    "stack-revisions".
    """
    match kind:
        case "nodes":
            return [node.name for node in await cluster.nodes.list(allow_stale=True)]
        case "jobs":
            return [view.service.name for view in await cluster.jobs.list(allow_stale=True)]
        case "revisions" | "stack-revisions":
            owners = cluster.services if kind == "revisions" else cluster.stacks
            revisions = await owners.history(service, allow_stale=True) if service else ()
            return [str(revision.number) for revision in revisions]
        case "networks":
            return [view.network.name for view in await cluster.networks.list(allow_stale=True)]
        case "configs":
            return [view.config.name for view in await cluster.configs.list(allow_stale=True)]
        case "secrets":
            return [view.name for view in await cluster.secrets.list(allow_stale=True)]
        case "registries":
            return [view.name for view in await cluster.registries.list(allow_stale=True)]
        case "channels":
            status = await cluster.notifications.status(allow_stale=True)
            return [channel.id for channel in status.channels]
        case "volumes":
            return [view.volume.name for view in await cluster.volumes.list(allow_stale=True)]
        case "stacks":
            return [stack.name for stack in await cluster.stacks.list(allow_stale=True)]
        case "tasks":
            tasks = await cluster.tasks.list(allow_stale=True, include_extra=True)
            return sorted({task.name for task in tasks if task.is_wanted})
    suffix = "=" if kind == "scale" else ""
    views = await cluster.services.list(allow_stale=True)
    return [f"{view.service.name}{suffix}" for view in views]
