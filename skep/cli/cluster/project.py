"""Resolves short service names in a project directory, such as `web` to `shop_web`.

Managers also accept a short name if it is unique in the cluster. In a project directory, that could
select a service of another stack, so the project's stack takes precedence once it is deployed.
"""

from __future__ import annotations

import re

from skep.cli.errors import Exit, Failure
from skep.cli.options import ProjectOptions, ServiceRefOptions
from skep.cli.project_directory import is_in_project
from skep.client import ClientError, Cluster


async def resolve(cluster: Cluster, ref: str) -> str:
    """Return the full name for a service of the current project, or for a task such as `web.1`.

    Any other reference is returned unchanged. Raises Failure if managers would select a service of
    an unrelated stack.
    """
    if not is_in_project():
        return ref
    from skep.cli.files.project import find_project

    try:
        outline = find_project(ProjectOptions())
    except Failure:
        # A broken file must not prevent the use of full names.
        return ref
    if outline is None:
        return ref
    key = ref if ref in outline.services else re.sub(r"\.[^.]+$", "", ref)
    if not outline.name or key not in outline.services:
        return ref
    try:
        stacks = {stack.name: stack for stack in await cluster.stacks.list(allow_stale=True)}
        if outline.name in stacks:
            # As in Compose, a service that is named like its project is still that service.
            return f"{outline.name}_{ref}"
        name = (await cluster.services.get(key, allow_stale=True)).service.name
    except ClientError:
        return ref
    owner = stacks.get(name.removesuffix(f"_{key}")) if name != key else None
    if owner is not None and key not in stacks:
        raise Failure(
            f"this project's stack {outline.name} is not deployed; for the service in the stack "
            f"{owner.name}, use its full name, {name}",
            Exit.REFUSED,
        )
    return ref


async def resolve_options(cluster: Cluster, options: ServiceRefOptions) -> None:
    """Resolve the arguments of a command that refer to services or tasks, in place."""
    values = vars(options)
    for key in ("ref", "service", "task"):
        if values.get(key):
            values[key] = await resolve(cluster, values[key])
    if "refs" in values:
        values["refs"] = [await resolve(cluster, ref) for ref in values["refs"]]
