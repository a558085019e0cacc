"""Operations on stacks, which are groups of services that are deployed together."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import nullcontext
from pathlib import PurePath
from typing import TYPE_CHECKING

from skep.client.budgets import budget_waits
from skep.client.errors import (
    BuildFailed,
    ClientError,
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    OutcomeUnknown,
    Unavailable,
)
from skep.client.objects import Nodes
from skep.client.stack_lifecycle import StackLifecycle
from skep.client.storage import reporting_all_errors, request_plan, upload_content, write_files
from skep.client.wait import StackWaiter, is_finishing
from skep.domain import stackstatus
from skep.domain.base import SECOND_NS, pairs, replace
from skep.domain.messages.control import (
    DeployStackRequest,
    DeployStackResponse,
    GetClusterRequest,
    GetClusterResponse,
    ListRevisionsRequest,
    ListRevisionsResponse,
    ListServicesRequest,
    ListServicesResponse,
    ListStackRevisionsRequest,
    ListStackRevisionsResponse,
    ListStacksRequest,
    ListStacksResponse,
    PlanApproval,
    Promotion,
    RemoveResponse,
    ResolveImage,
    StackView,
    UpOptions,
)
from skep.domain.messages.oneoffs import StartOneOffRequest
from skep.domain.messages.planning import PlanStackRequest, PlanStackResponse
from skep.domain.partial_deploy import select_services
from skep.domain.releases import list_image_jobs, with_release
from skep.domain.rows.objects import Revision
from skep.domain.rows.shipments import NO_CHOICES, FileChoices
from skep.domain.rows.stacks import Stack, StackRevision
from skep.domain.secret_variables import variable_secrets
from skep.domain.spec.preview import PreviewSpec, identify_preview
from skep.domain.spec.service import DOCKER, ServiceSpec, StackSpec
from skep.domain.spec.storage import ConfigSpec, SecretSpec
from skep.errors import ErrorKind, OperationError, Rejected
from skep.explain.stacks import missing_revision
from skep.runtime.fileidentity import read_identity

if TYPE_CHECKING:
    from skep.client.adapters.stackfiles import Sources
    from skep.explain.stack_diagnosis import StackDiagnosis
    from skep.stackfile import ParsedStack

log = logging.getLogger(__name__)

# Short enough to feel immediate, long enough to put negligible load on a manager.
POLL_INTERVAL_S = 0.2
FINAL_POLL_INTERVAL_S = 0.04

# The default lifetime of a preview, long enough to last over a weekend.
PREVIEW_LIFETIME_S = 3 * 86400.0

Progress = Callable[[StackView], Awaitable[None] | None]


def build_release(
    view: StackView, specs: Sequence[ServiceSpec], *, with_jobs: bool = False
) -> tuple[StackSpec, bool]:
    """Return the spec of a deploy that changes only these services, and whether it is partial.

    Args:
        view: The stack.
        specs: The new specs of the services.
        with_jobs: Keep the jobs that share an image with the services.
    """
    stack, update = view.stack, view.stack.update
    pending = {change.name for change in (update.services if update else ()) if change.is_pending}
    current = [item.service.spec for item in view.services if not item.service.is_removing]
    current += (spec for spec in stack.spec.services if spec.name in pending)
    released = with_release(stack.spec, current, *specs)
    if stack.preview is not None:
        return released, False
    names = [spec.name for spec in specs]
    for spec in specs if with_jobs else ():
        names += list_image_jobs(released.services, spec)
    try:
        return select_services(released, names, no_deps=True), True
    except Rejected as error:
        raise InvalidArgument(str(error)) from None


def _log_notes(response: DeployStackResponse) -> None:
    notes = [f"preview: {note}" for note in response.preview_notes]
    notes += (*response.data_notes, *response.image_notes, *response.spec_notes)
    notes += (outcome.warning for outcome in response.mounts if outcome.warning)
    for note in notes:
        log.warning("%s", note)


class Stacks(StackLifecycle):
    """Operations on stacks, which are groups of services that are deployed together."""

    async def get(self, ref: str, *, allow_stale: bool = False) -> Stack:
        """Get a stack. Use `status` to include its services and status.

        Args:
            ref: Name, ID, or unique ID prefix of the stack.
            allow_stale: Read from the connected manager's local state, which may be out of date.
                This works without a leader.

        Returns:
            The stack.

        Raises:
            NotFound: The stack does not exist.
        """
        return await self._get("GetStack", ref, Stack, allow_stale=allow_stale)

    async def list(self, *, allow_stale: bool = False) -> tuple[Stack, ...]:
        """List stacks.

        Args:
            allow_stale: Read from the connected manager's local state, which may be out of date.
                This works without a leader.

        Returns:
            The stacks, sorted by name.

        Raises:
            Unavailable: No manager could serve the request before the deadline.
        """
        return (await self.snapshot(allow_stale=allow_stale)).stacks

    async def snapshot(self, *, allow_stale: bool = False) -> ListStacksResponse:
        """List stacks together with the version at which they were read.

        Args:
            allow_stale: Read from the connected manager's local state, which may be out of date.
                This works without a leader.

        Returns:
            The stacks, and a version to pass to `Cluster.watch`.

        Raises:
            Unavailable: No manager could serve the request before the deadline.
        """
        request = ListStacksRequest(allow_stale=allow_stale)
        return await self._caller.call("ListStacks", request, ListStacksResponse)

    async def deploy(  # noqa: PLR0913 - each is a choice of its own
        self,
        spec: StackSpec,
        *,
        configs: Sequence[ConfigSpec] = (),
        secrets: Sequence[SecretSpec] = (),
        prune: bool = False,
        resolve_image: ResolveImage = ResolveImage.AUTO,
        keep_on_failure: bool = False,
        rollback: bool = False,
        lifetime_s: float | None = None,
        preview: PreviewSpec | None = None,
        message: str = "",
        git_commit: str = "",
        is_dirty: bool = False,
        working_copy: str = "",
        approval: PlanApproval | None = None,
        keep_images: bool = False,
        promotion: Promotion | None = None,
        partial: bool = False,
        all_errors: bool = False,
        choices: FileChoices = NO_CHOICES,
        accept_new_storage: bool = False,
        accept_public_ports: bool = False,
        no_recreate: bool = False,
        up: UpOptions | None = None,
        run: StartOneOffRequest | None = None,
        run_paths: Sequence[str] = (),
    ) -> DeployStackResponse:
        """Create or update a stack, without waiting for the rollout.

        If a service fails, all services of this release return to their earlier specs. A service
        with writable storage stays on its new version once that version has started, unless it sets
        `failure_action: rollback`.

        Args:
            spec: The stack's spec.
            configs: The stack's configs, which are created first. A config with changed content
                gets a new name, and the services that use it are updated to match.
            secrets: The stack's secrets, which are handled like `configs`.
            prune: Remove services that are no longer in the spec.
            resolve_image: When to resolve image tags to digests by querying the registry.
            keep_on_failure: Do not roll the stack back if a service fails.
            rollback: Treat the deploy as a rollback, which does not wait for dependencies or run
                jobs.
            lifetime_s: For a new stack, remove it and its volumes this long after the last deploy
                that sets a lifetime.
            preview: Deploy the stack as a preview, isolated from other stacks. Requires
                `lifetime_s`.
            message: Describes the release in the stack's history.
            git_commit: The Git commit that is deployed, for the stack's history.
            is_dirty: Whether the deploy includes uncommitted changes.
            working_copy: An opaque ID of the directory that is deployed, for the stack's history.
            approval: The `approval` from `plan`. If that plan is out of date, the deploy raises
                FailedPrecondition.
            keep_images: Use the images that the services are running instead of those specified.
            promotion: Use the running images of another stack; see `promote`.
            partial: `spec` contains only some of the stack's services, and the other services must
                not change. See `skep.domain.partial_deploy.select_services`.
            all_errors: If the deploy is rejected, find its other errors too, and add them to the
                exception as `others`. `plan` always does.
            choices: Which version wins where the files of a writable project mount differ from
                those on its node. Paths are relative to the project directory.
            accept_new_storage: Confirm that other storage takes the place of a service's data.
                Otherwise, such a deploy raises FailedPrecondition with `needs_confirmation`.
            accept_public_ports: Confirm that a database's port opens on a public address.
            no_recreate: Only create missing services, and start those that are stopped or have
                failed. Existing services keep their specs, and the files in their volumes.
            up: Recreate services, run exited services again, or start nothing, as `skep up` can.
            run: With `partial`, start this one-off run of a service in `spec` instead of deploying
                it. Only its networks and volumes are created. The response has the run's ID.
            run_paths: Host paths of `run` that must be those of this machine. The run is
                rejected unless a node has these very files, and the caller is an admin.

        Returns:
            The stack, and which services were created, updated, removed or kept. `image_problems`
                lists images that could not be resolved, and `preview_notes` describes how a preview
                was isolated.

        Raises:
            InvalidArgument: A spec is invalid.
            AlreadyExists: A name or a published port is already in use.
            FailedPrecondition: The stack or one of its services is being removed, a network, volume
                or image is unusable, a tag that needs a new digest cannot be resolved, or a
                preview uses an unapproved external resource.
            PermissionDenied: The caller is not allowed to make this change, or it would exceed the
                caller's quota.

        Example:
            response = await cluster.stacks.deploy(spec, prune=True)
            await cluster.stacks.wait(spec.name, revision=response.stack.revision, timeout_s=300)
        """
        request = DeployStackRequest(
            request_id=self._caller.ids.new_id(),
            spec=spec,
            prune=prune,
            resolve_image=resolve_image,
            keep_on_failure=keep_on_failure,
            partial=partial,
            rollback=rollback,
            lifetime_ns=None if lifetime_s is None else int(lifetime_s * SECOND_NS),
            preview=preview,
            keep_images=keep_images,
            promotion=promotion,
            choices=choices,
            accept_new_storage=accept_new_storage,
            accept_public_ports=accept_public_ports,
            message=message,
            git_commit=git_commit,
            is_dirty=is_dirty,
            no_recreate=no_recreate,
            up=up,
            working_copy=working_copy,
            approval=approval,
            run=run,
            run_paths=tuple((path, read_identity(path)) for path in sorted(run_paths)),
        )
        if no_recreate or run or (up is not None and replace(up, rerun=()) != UpOptions()):
            await self._caller.check_upgraded()
        plan = PlanStackRequest(deploy=request, configs=tuple(configs), secrets=tuple(secrets))
        # An encrypted file can define enough secrets to exceed a quota halfway through.
        has_variables = any(variable_secrets(service.task.run) for service in spec.services)
        if (configs or secrets) and (keep_images or has_variables or promotion or preview):
            # A rejected deploy must not leave configs and secrets behind.
            dry_run = replace(request, resolve_image=ResolveImage.NEVER)
            await request_plan(self._caller, replace(plan, deploy=dry_run))
        spec = await upload_content(self._caller, plan)
        async with reporting_all_errors(self._caller, plan) if all_errors else nullcontext():
            request = replace(request, spec=await write_files(self._caller, spec, configs, secrets))
            return await self._caller.call("DeployStack", request, DeployStackResponse)

    async def deploy_file(  # noqa: PLR0913 - each is a choice of its own
        self,
        *paths: str | PurePath,
        name: str = "",
        env: Mapping[str, str] | None = None,
        profiles: Sequence[str] = (),
        prune: bool = False,
        preview: str = "",
        lifetime_s: float = PREVIEW_LIFETIME_S,
        allow: Sequence[str] = (),
        build: bool = True,
        message: str = "",
        keep_images: bool = False,
        choices: FileChoices = NO_CHOICES,
        accept_new_storage: bool = False,
        accept_public_ports: bool = False,
    ) -> DeployStackResponse:
        """Deploy a stack from stack files, like `skep stack deploy --detach`.

        Services that have a `build` section are first built with this machine's Docker or Podman
        and pushed to the cluster. Warnings and build progress are logged.

        Args:
            *paths: The stack files. Later files override earlier files.
            name: Name of the stack. Defaults to the name in the files.
            env: Variables for interpolation. They override the process environment and the `.env`
                file next to the first stack file.
            profiles: Profiles to enable.
            prune: Remove services that are no longer in the files.
            preview: A name such as "pr-12". Deploys a copy of the stack with separate names,
                volumes, ports and hostnames. A preview's files can read only the first file's
                directory, and see `env` instead of the process environment.
            lifetime_s: How long a preview is retained after its last deploy.
            allow: External resources that the preview may use, such as "network:proxy"; see
                docs/guides/previews.md. The production stack's allowances apply only if `name` is
                set.
            build: If false, use the last pushed images, like `skep up --no-build`.
            message: Describes the release in the stack's history, which also records the Git commit
                of the first file's directory. Defaults to that commit's subject.
            keep_images: Use the images that the services are running instead of those specified.
            choices: Which version of a file in a writable mount wins; see `deploy`.
            accept_new_storage: Confirm that other storage takes the place of a service's data.
            accept_public_ports: Confirm that a database's port opens on a public address.

        Returns:
            The stack, and which services were created, updated, removed or kept.

        Raises:
            InvalidArgument: A file is unreadable or invalid, or `allow` is set without `preview`.
                The message includes the file and line where possible.
            BuildFailed: An image could not be built.
            AlreadyExists: A name or a published port is already in use.
            FailedPrecondition: The stack or one of its services is being removed, a network, volume
                or image is unusable, or a preview uses an unapproved external resource.
            PermissionDenied: The caller is not allowed to make this change, or it would exceed the
                caller's quota.

        Example:
            response = await cluster.stacks.deploy_file("compose.yaml", env={"TAG": "1.4"})
            stack = response.stack
            await cluster.stacks.wait(stack.id, revision=stack.revision, timeout_s=300)
        """
        # Imported lazily, because most clients never parse stack files.
        from skep.client.adapters.git import read_checkout
        from skep.client.adapters.stackfiles import Sources
        from skep.client.stack_errors import with_file_locations

        sources = Sources([str(path) for path in paths], name, (), profiles, env or {}, preview)
        stack = await self._read_files(sources, allow, prune=prune, keep_images=keep_images)
        checkout = read_checkout(sources.paths[0])
        preview_spec = identify_preview(stack.spec.name, preview, allow, is_stack_inferred=not name)
        if stack.builds and not keep_images:
            stack = await self._prepare_images(stack, preview_spec, build=build)
        try:
            response = await self.deploy(
                stack.spec,
                configs=stack.configs,
                secrets=stack.secrets,
                prune=prune,
                keep_images=keep_images,
                lifetime_s=lifetime_s if preview else None,
                choices=choices,
                accept_new_storage=accept_new_storage,
                accept_public_ports=accept_public_ports,
                preview=preview_spec,
                message=message or checkout.subject,
                git_commit=checkout.commit,
                is_dirty=checkout.is_dirty,
                all_errors=True,
            )
        except ClientError as error:
            raise with_file_locations(error, stack) from None
        _log_notes(response)
        return response

    async def plan_file(  # noqa: PLR0913 - the arguments of `deploy_file`
        self,
        *paths: str | PurePath,
        name: str = "",
        env: Mapping[str, str] | None = None,
        profiles: Sequence[str] = (),
        prune: bool = False,
        preview: str = "",
        allow: Sequence[str] = (),
        build: bool = True,
        keep_images: bool = False,
        run_commands: bool = False,
    ) -> PlanStackResponse:
        """Compute what `deploy_file` would do, like `skep plan`.

        Args:
            *paths: The stack files. Later files override earlier files.
            name: Name of the stack. Defaults to the name in the files.
            env: Variables for interpolation; see `deploy_file`.
            profiles: Profiles to enable.
            prune: Plan to remove services that are no longer in the files.
            preview: Plan the preview with this name, such as "pr-12".
            allow: External resources that the preview may use.
            build: If false, use the last pushed images, like `skep plan --no-build`.
            keep_images: Use the images that the services are running instead of those specified.
            run_commands: Run the files' builds, `x-command` and sops, in order to compare their
                results. Images are not pushed. Use this only for files that you trust.

        Returns:
            The planned changes. An image that would be pushed has a digest of all zeros. If
            anything is `uncompared`, it may have changed, so `is_changed` is set.

        Raises:
            InvalidArgument: A file is unreadable or invalid, or `allow` is set without `preview`.
            BuildFailed: An image could not be built.
            AlreadyExists: A name or a published port is already in use.
            FailedPrecondition: The cluster's state does not allow the deploy; see `deploy`.
            PermissionDenied: The caller is not allowed to make this change, or it would exceed the
                caller's quota.
        """
        # Imported lazily, because most clients never parse stack files.
        from skep.client import uncompared
        from skep.client.adapters.stackfiles import Sources
        from skep.client.stack_errors import with_file_locations

        sources = Sources([str(path) for path in paths], name, (), profiles, env or {}, preview)
        sources = sources._replace(run_commands=run_commands)
        stack = read = await self._read_files(sources, allow, prune=prune, keep_images=keep_images)
        preview_spec = identify_preview(stack.spec.name, preview, allow, is_stack_inferred=not name)
        has_builds = bool(stack.builds) and build and not keep_images
        if has_builds and not run_commands:
            stack = await uncompared.with_deployed_images(self, stack)
        elif stack.builds and not keep_images:
            stack = await self._prepare_images(stack, preview_spec, build=build, push=False)
        try:
            plan = await self.plan(
                stack.spec,
                configs=stack.configs,
                secrets=stack.secrets,
                unknown_secrets=() if run_commands else uncompared.list_unknown_secrets(stack),
                prune=prune,
                keep_images=keep_images,
                lifetime_s=PREVIEW_LIFETIME_S if preview else None,
                preview=preview_spec,
            )
        except ClientError as error:
            raise with_file_locations(error, stack) from None
        if run_commands:
            return plan
        plan = uncompared.mark_uncompared(plan, read, has_builds=has_builds)
        return replace(plan, is_changed=plan.is_changed or bool(plan.uncompared))

    async def _read_files(
        self, sources: Sources, allow: Sequence[str], *, prune: bool, keep_images: bool
    ) -> ParsedStack:
        """Parse stack files for this cluster's engines."""
        from skep import stackfile
        from skep.client.adapters.stackfiles import load
        from skep.client.adapters.stackfiles import read as read_loaded
        from skep.client.stack_errors import check_remainder

        if allow and not sources.preview:
            raise InvalidArgument("allow: only valid for previews; also pass 'preview'")
        info = await self._caller.call("GetCluster", GetClusterRequest(), GetClusterResponse)
        default_engine = info.cluster.default_engine
        has_containers = default_engine == DOCKER or DOCKER in await Nodes(self._caller).engines()
        warnings: list[stackfile.StackWarning] = []
        try:
            files, reading = load(sources, warnings.append)
            options = replace(
                reading,
                default_engine=default_engine,
                has_containers=has_containers,
                can_build=True,
            )
            stack = read_loaded(files, options, sources)
        except stackfile.StackFileError as error:
            errors = list(error.errors)
            if (part := error.remainder) is not None:
                preview = identify_preview(
                    part.spec.name, sources.preview, allow, is_stack_inferred=not sources.name
                )
                errors += await check_remainder(
                    self,
                    part,
                    prune=prune,
                    keep_images=keep_images,
                    preview=preview,
                    lifetime_s=PREVIEW_LIFETIME_S if preview else None,
                )
            raise InvalidArgument("\n".join(stackfile.rank_errors(errors))) from None
        except Rejected as error:
            raise InvalidArgument(str(error)) from None
        finally:
            for warning in stackfile.summarize(warnings):
                log.warning("%s", warning)
        return stack

    async def _prepare_images(
        self, stack: ParsedStack, preview: PreviewSpec | None, *, build: bool, push: bool = True
    ) -> ParsedStack:
        """Return the stack with its image digests, after building and pushing if requested."""
        from skep.build import pipeline, planning
        from skep.build.reporting import Reporter
        from skep.client.images import Images

        if preview is not None:
            await self._check_preview_name(stack.spec.name, preview)
        images = Images(self._caller)
        try:
            if not build:
                return await pipeline.resolve_built_images(images, stack, Reporter())
            prepare = pipeline.build_and_push if push else planning.plan_images
            return await prepare(images, Nodes(self._caller), stack, Reporter())
        except pipeline.PushError as error:
            raise error.cause from None
        except OperationError as error:
            error_type = InvalidArgument if error.kind is ErrorKind.INVALID else BuildFailed
            raise error_type("; ".join((str(error), *error.others))) from None

    async def _check_preview_name(self, name: str, preview: PreviewSpec) -> None:
        """Check that the preview's name is not used by another stack, before any image is
        pushed.
        """
        try:
            existing = await self.get(name)
        except NotFound:
            return
        if existing.name == name and (conflict := existing.find_preview_conflict(preview)):
            raise InvalidArgument(f"{conflict}; choose another name for the preview")

    async def release(
        self,
        ref: str,
        spec: ServiceSpec,
        resolve_image: ResolveImage = ResolveImage.CHANGED,
        *,
        accept_new_storage: bool = False,
        accept_public_ports: bool = False,
    ) -> DeployStackResponse:
        """Deploy a new spec for one service of a stack, after running its `pre_start` steps.

        The other services are not changed.

        Args:
            ref: Name, ID, or unique ID prefix of the stack.
            spec: The service's new spec.
            resolve_image: When to resolve image tags to digests by querying the registry. `ALWAYS`
                applies to this service and to the jobs that share its image.
            accept_new_storage: Confirm that other storage takes the place of a service's data.
            accept_public_ports: Confirm that a database's port opens on a public address.

        Returns:
            The stack, and which services were updated.

        Raises:
            NotFound: The stack does not exist.
            InvalidArgument: The spec is invalid.
            AlreadyExists: A name or a published port is already in use.
            FailedPrecondition: The stack is being removed, or a network, volume or image is
                unusable.
            PermissionDenied: The caller is not allowed to make this change, or it would exceed the
                caller's quota.
        """
        view = await self.status(ref)
        is_resolved = resolve_image is ResolveImage.ALWAYS
        if is_resolved and view.stack.preview is not None:
            raise FailedPrecondition("cannot update the image of only one service of a preview")
        released, partial = build_release(view, [spec], with_jobs=is_resolved)
        return await self.deploy(
            released,
            resolve_image=resolve_image,
            partial=partial,
            accept_new_storage=accept_new_storage,
            accept_public_ports=accept_public_ports,
        )

    async def plan(  # noqa: PLR0913 - the arguments of `deploy`
        self,
        spec: StackSpec,
        *,
        configs: Sequence[ConfigSpec] = (),
        secrets: Sequence[SecretSpec] = (),
        prune: bool = False,
        resolve_image: ResolveImage = ResolveImage.AUTO,
        rollback: bool = False,
        lifetime_s: float | None = None,
        preview: PreviewSpec | None = None,
        keep_images: bool = False,
        promotion: Promotion | None = None,
        partial: bool = False,
        choices: FileChoices = NO_CHOICES,
        no_recreate: bool = False,
        up: UpOptions | None = None,
        unknown_secrets: Sequence[str] = (),
    ) -> PlanStackResponse:
        """Compute what `deploy` would do, without changing anything.

        Args:
            spec: The stack's spec.
            configs: The stack's configs.
            secrets: The stack's secrets.
            prune: Plan to remove services that are no longer in the spec.
            resolve_image: When to resolve image tags to digests by querying the registry.
            rollback: Treat the deploy as a rollback, which does not wait for dependencies or run
                jobs.
            lifetime_s: The stack's lifetime; see `deploy`.
            preview: Plan the stack as a preview, isolated from other stacks.
            keep_images: Use the images that the services are running instead of those specified.
            promotion: Use the running images of another stack; see `promote`.
            partial: Leave the stack's other services unchanged; see `deploy`.
            choices: Which version wins where the files of a writable project mount differ from
                those on its node. Paths are relative to the project directory.
            no_recreate: Only create missing services and start stopped services; see `deploy`.
            up: How to treat existing tasks; see `deploy`.
            unknown_secrets: The names of the `secrets` to assume unchanged, whatever their content.

        Returns:
            The planned changes.

        Raises:
            InvalidArgument: A spec is invalid.
            AlreadyExists: A name or a published port is already in use.
            FailedPrecondition: The cluster's state does not allow the deploy; see `deploy`.
            PermissionDenied: The caller is not allowed to make this change, or it would exceed the
                caller's quota.
        """
        deploy = DeployStackRequest(
            request_id=self._caller.ids.new_id(),
            spec=spec,
            prune=prune,
            resolve_image=resolve_image,
            rollback=rollback,
            partial=partial,
            lifetime_ns=None if lifetime_s is None else int(lifetime_s * SECOND_NS),
            preview=preview,
            keep_images=keep_images,
            promotion=promotion,
            choices=choices,
            no_recreate=no_recreate,
            up=up,
        )
        request = PlanStackRequest(
            deploy=deploy,
            configs=tuple(configs),
            secrets=tuple(secrets),
            unknown_secrets=tuple(unknown_secrets),
        )
        return await request_plan(self._caller, request)

    async def promote(
        self,
        source: str,
        target: str,
        *,
        services: Mapping[str, str] | None = None,
        skip: Sequence[str] = (),
        message: str = "",
    ) -> DeployStackResponse:
        """Release the images that one stack runs to another, without waiting for the rollout.

        The target keeps its configuration. To change it as well, pass `promotion` to `deploy`.

        Args:
            source: Name of the stack that runs the images.
            target: Name of the stack to release them to.
            services: Maps services of the target to services of the source with different names.
            skip: Services of the target that keep their running image.
            message: Describes the release in the target's history.

        Returns:
            The target stack, and which services were updated. `image_notes` lists warnings.

        Raises:
            NotFound: One of the stacks does not exist.
            FailedPrecondition: The source is being rolled out or has failed, a stack is a preview,
                or a built service of the target has no counterpart.
            PermissionDenied: The caller cannot access the source or deploy the target.
        """
        return await self.deploy(
            StackSpec(name=target),
            resolve_image=ResolveImage.CHANGED,
            message=message,
            promotion=Promotion(source=source, services=pairs(services or {}), skip=tuple(skip)),
        )

    async def history(self, ref: str, *, allow_stale: bool = False) -> tuple[StackRevision, ...]:
        """List a stack's revisions.

        Args:
            ref: Name, ID, or unique ID prefix of the stack.
            allow_stale: Read from the connected manager's local state, which may be out of date.
                This works without a leader.

        Returns:
            The retained revisions, latest first, each with its author, message, Git commit and
                outcome.

        Raises:
            NotFound: The stack does not exist.
        """
        request = ListStackRevisionsRequest(stack=ref, allow_stale=allow_stale)
        response = await self._caller.call(
            "ListStackRevisions", request, ListStackRevisionsResponse
        )
        return response.revisions

    async def service_history(self, ref: str, *, allow_stale: bool = False) -> tuple[Revision, ...]:
        """List the revisions of all services of a stack, which share the stack's numbers.

        Args:
            ref: Name, ID, or unique ID prefix of the stack.
            allow_stale: Read from the connected manager's local state, which may be out of date.
                This works without a leader.

        Returns:
            The retained revisions, latest first. A number that `history` does not have is a change
                outside a deploy, such as a restart.

        Raises:
            NotFound: The stack does not exist.
        """
        request = ListRevisionsRequest(stack=ref, allow_stale=allow_stale)
        return (await self._caller.call("ListRevisions", request, ListRevisionsResponse)).revisions

    async def rollback(  # noqa: PLR0913 - independent options
        self,
        ref: str,
        revision: int | None = None,
        *,
        force: bool = False,
        message: str = "",
        token: str = "",
        choices: FileChoices = NO_CHOICES,
        accept_new_storage: bool = False,
    ) -> DeployStackResponse:
        """Start rolling a stack back, which also removes the services that it no longer has.

        Args:
            ref: Name, ID, or unique ID prefix of the stack.
            revision: The revision to restore in full. By default, only the release that was last
                opened or committed is undone. Repeated rollbacks go further back.
            force: Roll back even if that starts an earlier version of a service on data that a
                later version may have changed.
            message: The reason for the rollback, shown in the stack's history.
            token: The `rollback.token` from `plan_rollback`, to fail if that plan is out of date.
            choices: Which version wins where the files of a writable project mount differ from
                those on its node. Paths are relative to the project directory.
            accept_new_storage: Confirm that other storage takes the place of a service's data.

        Returns:
            The stack, which has a new revision number, and which services were changed.

        Raises:
            NotFound: The stack does not exist, the revision is not retained, or there is nothing
                to undo.
            AlreadyExists: A name or a published port of that revision is now in use.
            FailedPrecondition: The revision can no longer be deployed, the release cannot be undone
                on its own, `token` is out of date, or the rollback needs `force`. In the last case,
                `details["downgrades"]` lists the affected services, separated by commas.

        Example:
            response = await cluster.stacks.rollback("shop")
            await cluster.stacks.wait("shop", revision=response.stack.revision, timeout_s=300)
        """
        request = replace(
            await self._build_rollback(ref, revision, choices),
            reject_downgrade=not force,
            accept_new_storage=accept_new_storage,
            rollback_token=token,
            message=message,
        )
        return await self._caller.call("DeployStack", request, DeployStackResponse)

    async def plan_rollback(
        self, ref: str, revision: int | None = None, *, choices: FileChoices = NO_CHOICES
    ) -> PlanStackResponse:
        """Compute what `rollback` would do, without changing anything.

        Args:
            ref: Name, ID, or unique ID prefix of the stack.
            revision: The revision to restore in full; see `rollback`.
            choices: Which version of a file in a writable mount wins; see `rollback`.

        Returns:
            The planned changes. Its `rollback` has the revisions that are undone, the services that
                require `force`, and the token that applies only this plan.

        Raises:
            NotFound: The stack or the revision does not exist, or there is nothing to undo.
            AlreadyExists: A name or a published port of that revision is now in use.
            FailedPrecondition: The cluster's state does not allow the rollback.

        Example:
            plan = await cluster.stacks.plan_rollback("shop")
            await cluster.stacks.rollback("shop", token=plan.rollback.token)
        """
        request = PlanStackRequest(deploy=await self._build_rollback(ref, revision, choices))
        return await self._caller.call("PlanStack", request, PlanStackResponse)

    async def _build_rollback(
        self, ref: str, revision: int | None, choices: FileChoices
    ) -> DeployStackRequest:
        if revision is None:
            stack = await self.get(ref)
            spec, undo_from = StackSpec(name=stack.name), stack.revision
        else:
            revisions = await self.history(ref)
            specs = {row.number: row.spec for row in revisions}
            if revision not in specs:
                services = await self.service_history(ref)
                raise NotFound(missing_revision(ref, revision, revisions, services))
            spec, undo_from = specs[revision], 0
        return DeployStackRequest(
            request_id=self._caller.ids.new_id(),
            spec=spec,
            prune=True,
            # Stored specs are already pinned to digests.
            resolve_image=ResolveImage.NEVER,
            keep_on_failure=True,
            rollback=True,
            rollback_to=revision or 0,
            undo_from=undo_from,
            choices=choices,
        )

    async def status(
        self,
        ref: str,
        *,
        allow_stale: bool = False,
        deadline_s: float | None = None,
        revision: int = 0,
    ) -> StackView:
        """Get a stack's status.

        Args:
            ref: Name, ID, or unique ID prefix of the stack.
            allow_stale: Read from the connected manager's local state, which may be out of date.
                This works without a leader.
            deadline_s: Deadline for this call, including retries. Defaults to the client's
                deadline.
            revision: Report only the release of this revision; see `StackView.revision`.

        Returns:
            The stack with its services, status, verdict, warnings and URLs.

        Raises:
            NotFound: The stack does not exist.

        Example:
            view = await cluster.stacks.status("shop")
            print(view.status, view.warnings)
        """
        response = await self.overview(
            ref, allow_stale=allow_stale, deadline_s=deadline_s, revision=revision
        )
        return response.stacks[0]

    async def overview(
        self,
        ref: str | None = None,
        *,
        allow_stale: bool = False,
        deadline_s: float | None = None,
        revision: int = 0,
    ) -> ListServicesResponse:
        """Get the status of stacks and services in a single read.

        Args:
            ref: Name or ID of a stack. Defaults to all stacks and all services, including services
                that belong to no stack.
            allow_stale: Read from the connected manager's local state, which may be out of date.
                This works without a leader.
            deadline_s: Deadline for this call, including retries. Defaults to the client's
                deadline.
            revision: Report only the release of this revision; see `StackView.revision`.

        Returns:
            The views of the stacks and of the services.

        Raises:
            NotFound: The stack does not exist.
        """
        request = ListServicesRequest(
            stack=ref,
            allow_stale=allow_stale,
            include_stacks=True,
            dialed_host=self._caller.current_host,
            revision=revision,
        )
        response = await self._caller.call(
            "ListServices", request, ListServicesResponse, deadline_s=deadline_s
        )
        groups = stackstatus.group_by_stack(response.services)
        views = (
            replace(view, services=tuple(groups.get(view.stack.id, ()))) for view in response.stacks
        )
        return replace(response, stacks=tuple(views))

    async def why(self, ref: str, *, cli_flags: str = "") -> StackDiagnosis:
        """Diagnose why a stack has not converged, like `skep why`.

        Args:
            ref: Name, ID, or unique ID prefix of the stack.
            cli_flags: Text to append to each suggested `skep` command, such as " --context test".

        Returns:
            Which services are the cause, which are only waiting for them, and suggested fixes.

        Raises:
            NotFound: The stack does not exist.
        """
        # Imported lazily: it depends on this module, and few calls need it.
        from skep.client import explanations

        return await explanations.diagnose_stack(self._caller, ref, cli_flags)

    async def wait(  # noqa: PLR0913 - all but one are options
        self,
        ref: str,
        *,
        timeout_s: float,
        stable_s: float = 0.0,
        progress: Progress | None = None,
        revision: int | None = None,
        pause_for_budget: bool = False,
    ) -> StackView:
        """Wait until a deploy, or every open release of a stack, succeeds or fails.

        The wait also ends if a manual release is ready; see `StackView.awaiting_promotion`.

        Args:
            ref: Name, ID, or unique ID prefix of the stack.
            timeout_s: How long to wait. A timeout does not cancel the update.
            stable_s: How long the stack must stay successful.
            progress: Called with the stack after each poll, and awaited if it is a coroutine.
            revision: The revision that a deploy returned. By default, all releases are awaited.
            pause_for_budget: Restart the timeout while a disruption budget blocks progress.

        Returns:
            The last view. Its `warnings` list the problems that did not fail the deploy, and
                `excluded` the services of other releases that were not awaited.

        Raises:
            RolledBack: The update failed, and the previous revision is running again.
            UpdatePaused: The update or its rollback failed and is paused, or an automatic release
                has paused. The subclass `NoEvidence` means that it has not failed.
            TasksFailed: A first deploy or a job failed, or failed tasks are no longer restarted.
            Superseded: The stack was removed, or `revision` was replaced before it completed.
            NotConverged: The deploy did not finish within `timeout_s`.
            NotFound: The stack does not exist.

        Example:
            try:
                await cluster.stacks.wait("shop", timeout_s=300)
            except RolledBack as error:
                print("deploy failed:", error)
        """
        clock = self._caller.clock
        waiter, deadline = StackWaiter(stable_s, revision), clock.now() + timeout_s
        while (remaining_s := deadline - clock.now()) > 0 or waiter.view is None:
            try:
                view = await self.status(
                    ref, deadline_s=max(remaining_s, POLL_INTERVAL_S), revision=revision or 0
                )
            except (Unavailable, OutcomeUnknown):
                if waiter.view is None:
                    raise
                continue
            except NotFound:
                if waiter.view is None:
                    raise
                raise waiter.removed_error(waiter.view.stack.name) from None
            if progress is not None and (awaitable := progress(view)) is not None:
                await awaitable
            if waiter.is_done(view, clock.now()):
                return view
            if pause_for_budget and budget_waits(view.services):
                deadline = clock.now() + timeout_s
            delay_s = FINAL_POLL_INTERVAL_S if is_finishing(view) else POLL_INTERVAL_S
            await clock.sleep(min(delay_s, max(0.0, deadline - clock.now())))
        raise waiter.timeout_error(timeout_s)

    async def remove(self, ref: str) -> RemoveResponse:
        """Start removing a stack with its services, networks, configs and secrets.

        Args:
            ref: Name, ID, or unique ID prefix of the stack.

        Returns:
            The ID and name of the stack.

        Raises:
            NotFound: The stack does not exist.
            FailedPrecondition: A service outside the stack uses one of its networks, configs or
                secrets.
        """
        return await self._remove("RemoveStack", ref)
