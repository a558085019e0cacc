"""Prepares a run of a service as the project's files define it.

Its dependencies and the run itself are deploys that the managers keep from changing any existing
service; see `DeployStackRequest.no_recreate` and `run`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import partial

from skep.cli.cluster import confirmation, deletion, selection, service_wait, stack_wait
from skep.cli.cluster.project import FULL_NAME, Scope
from skep.cli.commands import job_run, stack_errors
from skep.cli.commands.plan import show_deploy_plan
from skep.cli.context import working_copy
from skep.cli.errors import Exit, Failure
from skep.cli.files.run_override import build_override
from skep.cli.files.stack_loading import stack_reader
from skep.cli.parser.tasks import RunOptions
from skep.cli.terminal.output import note, warn
from skep.client import ClientError, Cluster, NotFound
from skep.client.adapters.git import read_checkout
from skep.domain.base import replace
from skep.domain.messages.control import DeployStackResponse, ResolveImage, ServiceView
from skep.domain.messages.oneoffs import OneOffSpec, StartOneOffRequest
from skep.domain.messages.planning import PlannedService, PlanStackResponse
from skep.domain.partial_deploy import select_services, without_services
from skep.domain.project import contains, display_volume
from skep.domain.releases import step_jobs
from skep.domain.rows.problems import Phase
from skep.domain.rows.shipments import FileChoices
from skep.domain.spec.modes import manual_run_error
from skep.domain.spec.order import Condition
from skep.domain.spec.service import ServiceSpec, StackSpec
from skep.domain.spec.storage import Mount, MountKind
from skep.domain.storage import write_same_storage
from skep.explain.mounts import mount_notes
from skep.explain.text import join_names
from skep.stackfile import ParsedStack


class ProjectRun:
    """A run in a project. Call `prepare`, and then `start` unless the deployed service will do."""

    def __init__(self, cluster: Cluster, scope: Scope, options: RunOptions) -> None:
        """Raise Failure if the flags that change the definition are invalid."""
        self._cluster, self._scope, self._options = cluster, scope, options
        self._project = project = scope.require_project()
        assert project.sources is not None
        self._name = f"{project.name}_{options.service}"
        # As in Compose, naming a service enables its profiles.
        profiles = (*project.sources.profiles, *project.services[options.service])
        lists = {"volumes": options.volume, "labels": options.label}
        lists |= {"cap_add": options.cap_add, "cap_drop": options.cap_drop}
        self._override = build_override(project.sources, options.service, lists)
        self._sources = project.sources._replace(profiles=profiles, override=self._override.text)
        options.services = [options.service]
        self._stack: ParsedStack

    async def prepare(self) -> bool:
        """Build the images and start the dependencies. Raises Failure.

        Returns:
            Whether the service is deployed with the tasks that the files define.
        """
        cluster, options = self._cluster, self._options
        select = partial(selection.select, options=options)
        read = stack_reader(self._sources, select)
        stack = await stack_errors.read_stack(cluster, read, self._sources, options, select)
        service = next(spec for spec in stack.spec.services if spec.name == self._name)
        if problem := manual_run_error(service):
            raise Failure(problem, Exit.REFUSED)
        views = await self._list_services()
        self._reject_renamed(stack.spec, views)
        await self._confirm(stack)
        if stack.builds:
            from skep.cli.cluster.image_progress import prepare_images

            stack = await prepare_images(
                cluster, stack, rebuild=options.rebuild, quiet=options.quiet
            )
        self._stack = stack
        planned = await self._plan() if views else {}
        if not options.no_deps:
            await self._start_dependencies(service, views, planned)
        # A plan omits the changes that a release in progress has yet to make.
        row = planned.get(self._name)
        if self._override.text or not (
            row and row.old and row.new and row.old.task == row.new.task
        ):
            return False
        update = (await cluster.stacks.get(stack.spec.name)).update
        if update and any(c.name == self._name and c.is_pending for c in update.services):
            return False
        _note_stored_paths(row.old.task.run.mounts)
        return True

    async def start(self, spec: OneOffSpec) -> str:
        """Start the run, and return its ID. Raises Failure."""
        spec = replace(spec, added_targets=self._override.targets)
        request = StartOneOffRequest(
            request_id="", ref=self._name, spec=spec, attach=not self._options.detach
        )
        part = select_services(self._stack.spec, [self._name], no_deps=True)
        response = await self._deploy(part, run=request)
        if next(item for item in part.services if item.name == self._name).schedule is not None:
            note(
                f"skep: note: {self._options.service} runs once as the files define it, without "
                "the retries and the time limit of a deployed job"
            )
        run = await self._cluster.runs.get(response.run_id)
        _note_stored_paths(run.service.spec.task.run.mounts)
        return response.run_id

    async def _confirm(self, stack: ParsedStack) -> None:
        cluster, sources, options = self._cluster, self._sources, self._options

        async def show_plan() -> PlanStackResponse:
            try:
                plan = await show_deploy_plan(cluster, stack, sources, options)
            except Failure:
                # Whatever also concerns the run is reported when it starts.
                return PlanStackResponse(is_changed=True)
            if plan.is_changed:
                note("the run has these settings, but only creates the services that it is missing")
            return plan

        await confirmation.confirm_working_copy(
            cluster,
            stack.spec.name,
            sources,
            options,
            yes=options.yes,
            action=f"Run {options.service}",
            show_plan=show_plan,
        )

    async def _list_services(self) -> dict[str, ServiceView]:
        """Return the stack's services by their full names, and report its orphans."""
        try:
            views = await self._cluster.services.list(stack=self._project.name)
        except NotFound:
            return {}
        live = {view.service.name: view for view in views if not view.service.is_removing}
        steps = {job.name for view in views for job in step_jobs(view.service.spec)}
        keys = (name.removeprefix(f"{self._project.name}_") for name in live if name not in steps)
        orphans = [key for key in keys if key not in self._project.services]
        if orphans and self._options.remove_orphans:
            raise Failure(
                f"a run never removes services; to remove {join_names(orphans)}, first run "
                "'skep up --remove-orphans'",
                Exit.REFUSED,
            )
        if orphans and not self._project.settings.ignore_orphans:
            # With -p, these may be the files of another project.
            warn(
                f"the run uses {join_names(self._sources.paths)}, but project {self._project.name} "
                f"also has {join_names(orphans)}; for the deployed definition, use "
                f"{FULL_NAME}{self._name}"
            )
        return live

    def _reject_renamed(self, stack: StackSpec, views: Mapping[str, ServiceView]) -> None:
        """Raise Failure if a service would start next to itself under an earlier name.

        Only the files show that the other service is an orphan, and not a declared peer.
        """
        prefix, options = f"{stack.name}_", self._options
        skipped = {*views, *([self._name] if options.command or options.entrypoint else ())}
        for name, view in views.items():
            old = view.service.spec
            if name.removeprefix(prefix) in self._project.services or not view.running:
                continue
            for new in (spec for spec in stack.services if spec.name not in skipped):
                commands = {(spec.task.run.command, spec.task.run.args) for spec in (old, new)}
                if len(commands) == 1 and write_same_storage(old, new):
                    raise Failure(
                        f"{new.name.removeprefix(prefix)} would be a second writer to the data of "
                        f"{name.removeprefix(prefix)}, which is no longer in the files; first run "
                        "'skep up --remove-orphans'",
                        Exit.REFUSED,
                    )

    async def _plan(self) -> dict[str, PlannedService]:
        """Return what `skep up` would change, or nothing if it would be rejected."""
        stack = self._stack
        try:
            plan = await self._cluster.stacks.plan(
                stack.spec,
                configs=stack.configs,
                secrets=stack.secrets,
                partial=True,
                choices=self._options.choices,
                resolve_image=ResolveImage(self._options.resolve_image),
            )
        except ClientError:
            # Whatever also concerns the run is reported when it starts.
            return {}
        return {row.name: row for row in plan.services}

    async def _start_dependencies(
        self,
        service: ServiceSpec,
        views: Mapping[str, ServiceView],
        planned: Mapping[str, PlannedService],
    ) -> None:
        cluster, whole = self._cluster, self._stack.spec
        needed = without_services(whole, [self._name])
        names = [spec.name for spec in needed.services]
        self._warn_of_changes([name for name in names if name in views], planned)
        finite = {edge.on for edge in whole.dependencies if edge.condition is Condition.COMPLETED}
        steps = {job.name for spec in needed.services for job in step_jobs(spec)}
        update = (await cluster.stacks.get(whole.name)).unfinished_update if views else None
        failed = {name for name in finite & views.keys() if views[name].phase is Phase.GAVE_UP}
        failed |= {update.failed} if update and update.state.is_paused else set()
        if any(name not in views or name in failed for name in names if name not in steps):
            response = await self._deploy(needed)
            limits = await service_wait.compute_limits(cluster, None, ())
            quiet = self._options.quiet
            await stack_wait.wait(
                cluster, response.stack, limits, stable_s=0.0, quiet=quiet, deploy=response
            )
        # As in Compose, a run does not execute the hooks of its service.
        hooks = {job.name for job in step_jobs(service)}
        edges = [
            replace(edge, service=self._name) if edge.service in hooks else edge
            for edge in whole.dependencies
            if edge.on not in hooks
        ]
        await job_run.start_dependencies(cluster, whole.name, self._name, edges)

    def _warn_of_changes(self, names: list[str], planned: Mapping[str, PlannedService]) -> None:
        """Name the existing dependencies that differ from the files."""
        rows = (planned[name] for name in names if name in planned)
        changed = (row.name for row in rows if row.old and row.new and row.old.task != row.new.task)
        if keys := [name.removeprefix(f"{self._project.name}_") for name in changed]:
            warn(
                f"a run never changes a service, so the changes to {join_names(keys)} are left "
                f"out; to deploy them: {self._scope.format_deploy(' '.join(keys))}"
            )

    async def _deploy(
        self, spec: StackSpec, run: StartOneOffRequest | None = None
    ) -> DeployStackResponse:
        """Create the missing services of `spec`, or else start a run, and print the notes."""
        stack, options = selection.reduce(self._stack, spec), self._options
        checkout = read_checkout(self._sources.paths[0])
        send = partial(
            self._cluster.stacks.deploy,
            spec,
            configs=stack.configs,
            secrets=stack.secrets,
            resolve_image=ResolveImage(options.resolve_image),
            choices=options.choices if run else _narrow(options.choices, spec),
            partial=True,
            no_recreate=run is None,
            run=run,
            run_paths=self._override.local_paths if run else (),
            message=f"dependencies of a run of {options.service}",
            git_commit=checkout.commit,
            is_dirty=checkout.is_dirty,
            working_copy=working_copy.identify(self._sources),
        )
        try:
            response = await deletion.send_confirmed(send, options)
        except ClientError as error:
            raise stack_errors.describe_rejection(error, stack, self._sources, options) from None
        for name in response.networks_created:
            note(f"created network {name}")
        for line in (*response.path_notes, *response.data_notes):
            note(f"skep: {line}")
        for line in mount_notes(response.mounts):
            note(line)
        return response


def _narrow(choices: FileChoices, spec: StackSpec) -> FileChoices:
    """Return the choices about the paths that a part of the stack mounts."""

    def is_mounted(chosen: str) -> bool:
        paths = (local.path for local in spec.local_paths)
        return any(contains(path, chosen) or contains(chosen, path) for path in paths)

    return FileChoices(
        use_local=tuple(filter(is_mounted, choices.use_local)),
        use_node=tuple(filter(is_mounted, choices.use_node)),
    )


def _note_stored_paths(mounts: Iterable[Mount]) -> None:
    """Tell the user that what a run writes to project paths does not reach this machine."""
    volumes = {
        display_volume(mount.source, mount.project.root)
        for mount in mounts
        if mount.project and mount.kind is MountKind.VOLUME and not mount.is_read_only
    }
    if volumes:
        note(
            f"skep: note: the run writes to {join_names(sorted(volumes))} on the cluster, where "
            "services see it, and not to this directory; to get a copy, use 'skep volume export'"
        )
