"""Checks that `skep run` uses the current definition of a service or job.

A run uses the deployed definition, but a deploy skips inactive profiles. Without this check,
`skep up && skep run migrate` would succeed with the migrations of an earlier release. A run does
not deploy the definition itself, because that would be the release that `skep rollback` undoes.
"""

from __future__ import annotations

import contextlib
import io

from skep.cli.cluster.project import FULL_NAME, Scope
from skep.cli.commands.plan import make_planner
from skep.cli.errors import Failure
from skep.cli.parser.stack import StackChangeOptions
from skep.cli.parser.tasks import RunOptions
from skep.cli.terminal.output import warn
from skep.client import ClientError, Cluster
from skep.domain.messages.control import ResolveImage
from skep.domain.messages.planning import PlannedService
from skep.domain.spec.service import ServiceSpec, with_digest_of


async def check_deployed(cluster: Cluster, scope: Scope, options: RunOptions) -> None:
    """Raise Failure unless the run's service is deployed as the files define it.

    This also applies to the dependencies that have a profile.
    """
    project, word = scope.require_project(), options.service
    try:
        _, plan = make_planner(_select(options), run_commands=False)
        services = (await plan(cluster)).services
    except Failure as error:
        warn(f"cannot check that {word} is deployed as the files define it: {error}")
        return
    planned = {row.name.removeprefix(f"{project.name}_"): row for row in services}
    for key in sorted(planned, key=lambda key: key != word):
        old, new = planned[key].old, planned[key].new
        if new is None or not project.services.get(key) or (old and old.task == new.task):
            continue
        cause = f"'skep up' skips its profile, {project.services[key][0]}"
        remedy = _describe_remedy(new, scope.format_deploy(key))
        if old is None:
            raise Failure(f"{key} must be deployed before a run, and {cause}; {remedy}")
        if with_digest_of(old, new.task.run).task == new.task:
            # A tag can move at any time, which must not break a script.
            warn(f"{key} was deployed with an earlier image of its tag, and {cause}; {remedy}")
            continue
        raise Failure(
            f"{key} has changed since it was deployed, and {cause}; to run the earlier version, "
            f"use {FULL_NAME}{project.name}_{word} instead of {word}; {remedy}"
        )


async def warn_if_changed(cluster: Cluster, scope: Scope, options: RunOptions) -> None:
    """Warn if a service without a profile has changed in the files, which Compose would run."""
    name, word = scope.require_project().name, options.service
    selection = _select(options)
    selection.no_deps, selection.resolve_image = True, ResolveImage.CHANGED.value
    planned: dict[str, PlannedService] = {}
    # A run needs neither the variables nor the rights of a deploy, nor its warnings.
    with contextlib.suppress(Failure, ClientError), contextlib.redirect_stderr(io.StringIO()):
        _, plan = make_planner(selection, run_commands=False)
        planned = {row.name: row for row in (await plan(cluster)).services}
    row = planned.get(f"{name}_{word}")
    if row and row.old and row.new and row.old.task != row.new.task:
        warn(
            f"{word} runs as it was last deployed, without the changes in the project's files; to "
            f"deploy them, run: {scope.format_deploy(word)}"
        )


def _select(options: RunOptions) -> StackChangeOptions:
    return StackChangeOptions(
        name=options.name,
        files=options.files,
        profiles=options.profiles,
        env_files=options.env_files,
        project_directory=options.project_directory,
        services=[options.service],
        no_deps=options.no_deps,
    )


def _describe_remedy(spec: ServiceSpec, command: str) -> str:
    if spec.schedule is not None or (spec.mode.is_counted and not spec.replicas):
        return f"deploy it, which does not run it: {command}"
    if spec.mode.is_job or not spec.mode.is_counted:
        return f"deploy it, which also runs it: {command}"
    return f"add 'scale: 0' to the service unless a deploy should start it, then run: {command}"
