"""Keeps the short names of commands such as `skep service rm` inside the current project.

These commands take full names, as in Docker. Managers also accept a short name that is unique in
the cluster, which in a project directory could select a service of another stack.
"""

from __future__ import annotations

import contextlib
import re

from skep.cli.errors import Failure
from skep.cli.options import ProjectOptions, ServiceRefOptions
from skep.cli.project_directory import is_in_project
from skep.client import ClientError, Cluster


async def resolve(cluster: Cluster, ref: str) -> str:
    """Return the full name for a service of the current project, or for a task such as `web.1`.

    Any other reference is returned unchanged, as is the full name of an existing service.
    """
    if not is_in_project():
        return ref
    from skep.cli.files.project import find_project

    try:
        project = find_project(ProjectOptions())
    except Failure:
        # A broken file must not prevent the use of full names.
        return ref
    if project is None:
        return ref
    key = ref if ref in project.services else re.sub(r"\.[^.]+$", "", ref)
    if key not in project.services:
        return ref
    with contextlib.suppress(ClientError):
        if (await cluster.services.get(key, allow_stale=True)).service.name == key:
            return ref
    return f"{project.name}_{ref}"


async def resolve_options(cluster: Cluster, options: ServiceRefOptions) -> None:
    """Resolve the arguments of a command that refer to services or tasks, in place."""
    values = vars(options)
    for key in ("ref", "service"):
        if values.get(key):
            values[key] = await resolve(cluster, values[key])
    if "refs" in values:
        values["refs"] = [await resolve(cluster, ref) for ref in values["refs"]]
