"""Resolves short service names in a project directory, such as `web` to `shop_web`.

Managers also accept a short name if it is unique in the cluster. In a project directory, that could
select a service of another stack, so the project's stack takes precedence once it is deployed.
"""

from __future__ import annotations

import contextlib
import re

from skep.cli.errors import Failure
from skep.cli.options import ServiceRefOptions
from skep.cli.project_directory import is_in_project
from skep.client import ClientError, Cluster


async def resolve(cluster: Cluster, ref: str) -> str:
    """Return the full name for a service of the current project, or for a task such as `web.1`.

    Any other reference is returned unchanged.
    """
    if not is_in_project():
        return ref
    from skep.cli.files.project import read_outline
    from skep.cli.files.stacks import Sources, stack_paths

    # A broken file must not prevent the use of full names.
    with contextlib.suppress(Failure, ClientError):
        name, services = read_outline(Sources(stack_paths((), quiet=True)))
        is_service = ref in services or re.sub(r"\.[^.]+$", "", ref) in services
        if name and is_service and (await cluster.stacks.get(name, allow_stale=True)).name == name:
            # As in Compose, a service that is named like its project is still that service.
            return f"{name}_{ref}"
    return ref


async def resolve_options(cluster: Cluster, options: ServiceRefOptions) -> None:
    """Resolve the arguments of a command that refer to services or tasks, in place."""
    values = vars(options)
    for key in ("ref", "service", "task"):
        if values.get(key):
            values[key] = await resolve(cluster, values[key])
    if "refs" in values:
        values["refs"] = [await resolve(cluster, ref) for ref in values["refs"]]
