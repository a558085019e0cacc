"""`skep stop`, `start` and `restart`, and the same commands of `skep stack`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

from skep.cli.cluster import service_wait, session
from skep.cli.errors import Exit, Failure
from skep.cli.files.project import find_project
from skep.cli.options import ProjectOptions
from skep.cli.parser.lifecycle import LifecycleOptions
from skep.cli.terminal.output import note
from skep.client import Cluster
from skep.domain.messages.control import OverrideScope, StackServicesResponse

Operation = Callable[[str, Sequence[str]], Awaitable[StackServicesResponse]]


def stop(options: LifecycleOptions) -> None:
    """Stop services, and wait until their tasks have exited."""
    _run(options, lambda cluster: cluster.stacks.stop, "is not running")


def start(options: LifecycleOptions) -> None:
    """Start stopped services, and wait for them to converge."""
    _run(options, lambda cluster: cluster.stacks.start, "is not stopped")


def restart(options: LifecycleOptions) -> None:
    """Restart services, and wait for them to converge."""
    _run(options, lambda cluster: cluster.stacks.restart, "runs to completion and is skipped")


def _run(options: LifecycleOptions, choose: Callable[[Cluster], Operation], skipped: str) -> None:
    stack = options.name or _project_name(options.files)

    async def script(cluster: Cluster) -> None:
        response = await choose(cluster)(stack, options.services)
        if options.ignore_budget and response.changed:
            await cluster.budgets.override(OverrideScope.STACK, stack, services=response.changed)
        for name in response.changed:
            print(name, flush=True)
        for name in () if options.quiet else response.unchanged:
            note(f"{name} {skipped}")
        if options.detach:
            return
        # An earlier request may still be in progress, so also wait for unchanged services.
        names = {*response.changed, *response.unchanged}
        services = [
            view.service
            for view in await cluster.services.list(stack=stack)
            if view.service.name in names and not view.service.spec.mode.is_job
        ]
        if services:
            specs = [service.spec for service in services]
            limits = await service_wait.compute_limits(cluster, options.timeout, specs)
            revisions = {service.id: service.revision for service in services}
            await service_wait.converge(cluster, revisions, limits, quiet=options.quiet)
        stopped = {service.id for service in services if service.is_stopped}
        for task in await cluster.tasks.list(stack=stack, all=True) if stopped else ():
            if task.service_id in stopped and task.node_id is not None and not task.is_terminal:
                note(f"warning: {task.name} may keep running until its node reconnects")

    session.run(options, script)


def _project_name(files: Sequence[str]) -> str:
    project = find_project(ProjectOptions(files=files))
    name = project.name if project else ""
    if not name:
        raise Failure(
            "cannot determine the stack: run this command in a project directory, or add -p STACK; "
            "for a service outside a stack, use 'skep service restart' or 'skep scale'",
            Exit.USAGE,
        )
    return name
