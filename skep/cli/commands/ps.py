"""`skep ps`: the tasks of a project, or of the whole cluster outside a project."""

from __future__ import annotations

import msgspec

from skep.cli.cluster import project_cache, session
from skep.cli.cluster.project import NotDeployed, Scope
from skep.cli.parser.everyday import TaskListOptions
from skep.cli.terminal.output import note
from skep.cli.views import shown, table
from skep.client import Cluster
from skep.domain.messages.tables import GetTableRequest
from skep.domain.rows.objects import Task
from skep.listing import reads


def ps(options: TaskListOptions) -> None:
    """List tasks. As in Compose, a project that is not deployed has none."""
    stamps = project_cache.read_stamps()
    scope = Scope(options)
    project = scope.project
    if project is not None and project.sources is not None:
        project_cache.remember(options, project.name, [*project.sources.paths], stamps)

    async def script(cluster: Cluster) -> None:
        request = msgspec.convert(shown.request("ps.ps", options), GetTableRequest)
        listing = await reads.list_current(cluster, await _tasks(cluster, scope, options), request)
        if options.list_services:
            prefix = f"{project.name}_" if project else ""
            for name in dict.fromkeys(row["service"] for row in listing.as_json):
                print(name.removeprefix(prefix))
        else:
            # The note about a project that is not deployed has already said this.
            stack = project.name if project and scope.is_deployed else ""
            table.write(await reads.with_git_notes(cluster, listing, stack, request), options)

    session.run(options, script)


async def _tasks(cluster: Cluster, scope: Scope, options: TaskListOptions) -> list[Task]:
    tasks: dict[str, Task] = {}
    for word in scope.words:
        try:
            service, task, _ = await scope.resolve_one(cluster, word)
        except NotDeployed as error:
            note(f"skep: note: {error}")
            continue
        rows = await cluster.tasks.list(service=service.id, all=True, allow_stale=options.stale)
        tasks |= {row.id: row for row in rows if task is None or row.id == task.id}
    if scope.words:
        return [*tasks.values()]
    if scope.project is not None:
        try:
            await scope.list_services(cluster)
        except NotDeployed as error:
            note(f"skep: note: {error}")
            return []
    stack = scope.project.name if scope.project else None
    return [*await cluster.tasks.list(stack=stack, all=True, allow_stale=options.stale)]
