"""Stacks: sets of services that are deployed, awaited and explained as one."""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import PurePath
from typing import TYPE_CHECKING, TypeVar

from skep.client.calls import Part
from skep.client.errors import (
    BuildFailed,
    ClientError,
    InvalidArgument,
    NotFound,
    OutcomeUnknown,
    Refused,
    Unavailable,
    Unsupported,
)
from skep.client.images import Images
from skep.client.objects import Nodes
from skep.client.storage import write_files
from skep.client.wait import StackWaiting
from skep.domain import stackstatus
from skep.domain.base import SECOND_NS, Struct, replace
from skep.domain.messages.control import (
    DeployStackRequest,
    DeployStackResponse,
    GetClusterRequest,
    GetClusterResponse,
    GetRequest,
    ListServicesRequest,
    ListServicesResponse,
    ListStackRevisionsRequest,
    ListStackRevisionsResponse,
    ListStacksRequest,
    ListStacksResponse,
    RemoveResponse,
    ResolveImage,
    StackView,
)
from skep.domain.messages.planning import PlanStackRequest, PlanStackResponse
from skep.domain.releases import with_release
from skep.domain.rows.stacks import Stack, StackRevision, default_rollback_target
from skep.domain.spec.preview import PreviewSpec, identify_preview
from skep.domain.spec.service import DOCKER, ServiceSpec, StackSpec
from skep.domain.spec.storage import ConfigSpec, SecretSpec
from skep.errors import ErrorKind, OperationError, Rejected

if TYPE_CHECKING:
    from skep.explain.stack_diagnosis import StackStory
    from skep.stackfile import ReadStack

log = logging.getLogger(__name__)

# Fast enough to look immediate, slow enough to cost a manager nothing.
POLL_INTERVAL_S = 0.2

# How long previews live by default: over a weekend.
PREVIEW_S = 3 * 86400.0

S = TypeVar("S", bound=Struct)
Progress = Callable[[StackView], Awaitable[None] | None]


class Stacks(Part):
    """Stacks: named sets of services, deployed together."""

    async def get(self, ref: str, *, is_stale: bool = False) -> Stack:
        """One stack. Raises NotFound."""
        return await self._get("GetStack", ref, Stack, is_stale=is_stale)

    async def list(self, *, is_stale: bool = False) -> tuple[Stack, ...]:
        """All stacks, by name."""
        return (await self.snapshot(is_stale=is_stale)).stacks

    async def snapshot(self, *, is_stale: bool = False) -> ListStacksResponse:
        """All stacks with the version they were read at."""
        request = ListStacksRequest(is_stale=is_stale)
        return await self._caller.call("ListStacks", request, ListStacksResponse)

    async def deploy(  # noqa: PLR0913 - each is a choice of its own
        self,
        spec: StackSpec,
        *,
        configs: Sequence[ConfigSpec] = (),
        secrets: Sequence[SecretSpec] = (),
        is_prune: bool = False,
        resolve_image: ResolveImage = ResolveImage.ALWAYS,
        is_kept: bool = False,
        is_rollback: bool = False,
        lifetime_s: float | None = None,
        preview: PreviewSpec | None = None,
    ) -> DeployStackResponse:
        """Create or update this stack as a whole. Services that it no longer has are kept and
        listed in the answer, unless `is_prune` removes them. The answer also lists services whose
        images' digests couldn't be resolved. Raises InvalidArgument, AlreadyExists (a published
        port or a name that is taken).

        The stack's own `configs` and `secrets` are written first. When the content of one has
        changed, it gets a new name, which the services that use it are given; the answer's stack
        has these names.

        If a service fails, all of them return to the last complete revision, unless the update
        `is_kept`. A service with writable storage stays on its new version once that has started,
        unless it sets `failure_action: rollback`.

        A deploy that `is_rollback` waits for no dependencies and runs no jobs. A new stack with a
        `lifetime_s` is removed so long after its last such deploy, with its volumes.
        With `preview`, managers also isolate it from other stacks, and describe how in
        the response's `preview_notes`. Raises Refused if it needs an allowance that it does not
        have, and Unsupported if the managers are too old to isolate it."""
        request = DeployStackRequest(
            request_id=self._caller.ids.new_id(),
            spec=spec,
            is_prune=is_prune,
            resolve_image=resolve_image,
            is_kept=is_kept,
            is_rollback=is_rollback,
            lifetime_ns=None if lifetime_s is None else int(lifetime_s * SECOND_NS),
            preview=preview,
        )
        if preview is not None and (configs or secrets or _may_share_data_or_traffic(spec)):
            await self._check_preview(request, configs, secrets)
        request = replace(request, spec=await write_files(self._caller, spec, configs, secrets))
        response = await self._caller.call("DeployStack", request, DeployStackResponse)
        if preview is not None and response.stack.preview is None:
            note = "the managers are too old to check that the preview is isolated; upgrade them"
            return replace(response, preview_notes=(note,))
        return response

    async def _check_preview(
        self,
        deploy: DeployStackRequest,
        configs: Sequence[ConfigSpec],
        secrets: Sequence[SecretSpec],
    ) -> None:
        """Dry-run a preview. A rejected preview must leave no configs or secrets behind, and
        managers of Skep 0.2.0 would deploy it without isolation."""
        deploy = replace(deploy, resolve_image=ResolveImage.NEVER)
        request = PlanStackRequest(deploy=deploy, configs=tuple(configs), secrets=tuple(secrets))
        plan = await self._caller.call("PlanStack", request, PlanStackResponse)
        if not plan.is_isolated:
            raise Unsupported(
                "the managers are too old to isolate a preview from production; upgrade them first"
            )

    async def deploy_file(  # noqa: PLR0913 - each is a choice of its own
        self,
        *paths: str | PurePath,
        name: str = "",
        env: Mapping[str, str] | None = None,
        profiles: Sequence[str] = (),
        is_prune: bool = False,
        preview: str = "",
        lifetime_s: float = PREVIEW_S,
        allow: Sequence[str] = (),
        build: bool = True,
    ) -> DeployStackResponse:
        """Deploy the stack in these files, of which later ones are merged over earlier ones, as
        `skep stack deploy` does. `env` has variables for them, before those of the environment and
        of `.env` beside the first file. The default `name` is the files' own. Warnings are logged.

        With `preview`, such as "pr-12", it is a copy beside the stack, with names, volumes, ports
        and host names of its own, which is removed `lifetime_s` after its last deploy. `allow`
        lists what the preview may use outside itself, such as "network:proxy"; see
        docs/previews.md. The production stack's allowances apply only if `name` is given. A
        preview's files can read only the first file's directory, and get `env` instead of the
        environment.

        Services that have a `build` section are built with this machine's Docker or Podman and
        pushed to the cluster first; progress is logged. With `build=False`, they use the image
        that was pushed last, like `skep deploy --no-build`.

        Raises as `deploy`, and BuildFailed if an image cannot be built. Errors about the files
        name the line."""
        # Few programs need what reads them.
        from skep import stackfile
        from skep.client.adapters.stackfiles import Sources, load
        from skep.client.adapters.stackfiles import read as read_loaded
        from skep.explain.stackerrors import placed

        if allow and not preview:
            raise InvalidArgument("allow: this applies only to previews; also pass 'preview'")
        sources = Sources([str(path) for path in paths], name, (), profiles, env or {}, preview)
        found = await self._caller.call("GetCluster", GetClusterRequest(), GetClusterResponse)
        default = found.cluster.default_engine
        has_containers = default == DOCKER or DOCKER in await Nodes(self._caller).engines()
        try:
            files, reading = load(sources, log.warning)
            how = dataclasses.replace(
                reading, default_engine=default, has_containers=has_containers, can_build=True
            )
            read = read_loaded(files, how, sources)
        except Rejected as error:
            others = error.others if isinstance(error, stackfile.StackFileError) else ()
            raise InvalidArgument("; ".join((str(error), *others))) from None
        preview_spec = identify_preview(read.spec.name, preview, allow, is_stack_inferred=not name)
        if read.builds:
            read = await self._prepare_images(read, preview_spec, build=build)
        try:
            response = await self.deploy(
                read.spec,
                configs=read.configs,
                secrets=read.secrets,
                is_prune=is_prune,
                lifetime_s=lifetime_s if preview else None,
                preview=preview_spec,
            )
        except ClientError as error:
            raise type(error)(placed(error.message, read), error.details) from None
        for note in response.preview_notes:
            log.warning("preview: %s", note)
        return response

    async def _prepare_images(
        self, stack: ReadStack, preview: PreviewSpec | None, *, build: bool
    ) -> ReadStack:
        """Return the stack with the digests of its images, building and pushing them if `build`."""
        from skep.build import pipeline
        from skep.build.reporting import Reporter

        if preview is not None:
            await self._check_preview_name(stack.spec.name, preview)
        images = Images(self._caller)
        try:
            if not build:
                return await pipeline.with_built(images, stack, Reporter())
            return await pipeline.released(images, Nodes(self._caller), stack, Reporter())
        except pipeline.PushError as error:
            raise error.cause from None
        except OperationError as error:
            error_type = InvalidArgument if error.kind is ErrorKind.INVALID else BuildFailed
            raise error_type("; ".join((str(error), *error.others))) from None

    async def _check_preview_name(self, name: str, preview: PreviewSpec) -> None:
        """Reject a preview that has another stack's name, before it pushes images under it."""
        try:
            existing = await self.get(name)
        except NotFound:
            return
        if existing.name == name and (conflict := existing.find_preview_conflict(preview)):
            raise InvalidArgument(f"{conflict}; choose another name for the preview")

    async def release(
        self, ref: str, spec: ServiceSpec, resolve_image: ResolveImage = ResolveImage.CHANGED
    ) -> DeployStackResponse:
        """Deploy a new spec of one of a stack's services, after the steps of its `pre_start`. The
        others stay as they are. Raises as `deploy`, and Refused during an update of the stack."""
        whole = await self.whole(ref)
        stack = whole.stack
        if stack.update is not None and stack.update.state.is_active:
            advice = f"wait for that: skep stack wait {stack.name}"
            raise Refused(f"stack {stack.name!r} is being updated; {advice}")
        present = (view.service.spec for view in whole.services if not view.service.is_removing)
        return await self.deploy(
            with_release(stack.spec, present, spec), resolve_image=resolve_image
        )

    async def plan(  # noqa: PLR0913 - the arguments of `deploy`
        self,
        spec: StackSpec,
        *,
        configs: Sequence[ConfigSpec] = (),
        secrets: Sequence[SecretSpec] = (),
        is_prune: bool = False,
        resolve_image: ResolveImage = ResolveImage.ALWAYS,
        is_rollback: bool = False,
        lifetime_s: float | None = None,
        preview: PreviewSpec | None = None,
    ) -> PlanStackResponse:
        """Foresee what `deploy` would do with the same arguments. Raises what it would raise."""
        deploy = DeployStackRequest(
            request_id=self._caller.ids.new_id(),
            spec=spec,
            is_prune=is_prune,
            resolve_image=resolve_image,
            is_rollback=is_rollback,
            lifetime_ns=None if lifetime_s is None else int(lifetime_s * SECOND_NS),
            preview=preview,
        )
        request = PlanStackRequest(deploy=deploy, configs=tuple(configs), secrets=tuple(secrets))
        return await self._caller.call("PlanStack", request, PlanStackResponse)

    async def history(self, ref: str, *, is_stale: bool = False) -> tuple[StackRevision, ...]:
        """The specs that are kept of a stack, the newest first. Raises NotFound."""
        request = ListStackRevisionsRequest(stack=ref, is_stale=is_stale)
        answer = await self._caller.call("ListStackRevisions", request, ListStackRevisionsResponse)
        return answer.revisions

    async def rollback(
        self, ref: str, revision: int | None = None, *, force: bool = False
    ) -> DeployStackResponse:
        """Deploy an earlier revision again, and remove the services that it doesn't have.

        Args:
            ref: Name or ID of the stack.
            revision: Defaults to the revision before the current one or, after a partial automatic
                rollback, to the revision from before the failed deploy.
            force: Roll back even if that starts an earlier version of a service on data that a
                later version may have changed.

        Raises:
            NotFound: The stack or the revision does not exist.
            Refused: The rollback needs `force`. Nothing was changed, and `details["downgrades"]`
                lists the affected services, separated by commas.
        """
        kept = await self.history(ref)
        if revision is None:
            revision = default_rollback_target(kept[0]) if kept else 0
        for row in kept:
            if row.number == revision:
                request = DeployStackRequest(
                    request_id=self._caller.ids.new_id(),
                    spec=row.spec,
                    is_prune=True,
                    # What a tag meant then is in the spec.
                    resolve_image=ResolveImage.NEVER,
                    is_kept=True,
                    is_rollback=True,
                    reject_downgrade=not force,
                )
                return await self._caller.call("DeployStack", request, DeployStackResponse)
        numbers = ", ".join(str(row.number) for row in kept) or "none"
        raise NotFound(f"stack {ref!r} has no revision {revision}; kept are {numbers}")

    async def list_downgrades(self, ref: str, revision: int) -> tuple[str, ...]:
        """Return the names of the services for which a rollback to `revision` needs `force`.

        Raises:
            NotFound: The stack does not exist.
        """
        request = ListStackRevisionsRequest(stack=ref, rollback_to=revision)
        response = await self._caller.call(
            "ListStackRevisions", request, ListStackRevisionsResponse
        )
        return response.downgrades

    async def whole(
        self, ref: str, *, is_stale: bool = False, deadline_s: float | None = None
    ) -> StackView:
        """Return a stack with its services, status, verdict and warnings.

        Raises:
            NotFound: The stack does not exist.
        """
        return (await self.overview(ref, is_stale=is_stale, deadline_s=deadline_s)).stacks[0]

    async def overview(
        self, ref: str | None = None, *, is_stale: bool = False, deadline_s: float | None = None
    ) -> ListServicesResponse:
        """Return the views of stacks and of services from one read.

        Args:
            ref: Name or ID of a stack. Defaults to all stacks and all services, including services
                that belong to no stack.
            is_stale: Allow any manager to respond, possibly with outdated data.
            deadline_s: Overrides the client's deadline for the call.

        Raises:
            NotFound: The stack does not exist.
        """

        async def call(method: str, request: Struct, kind: type[S]) -> S:
            return await self._caller.call(method, request, kind, deadline_s=deadline_s)

        request = ListServicesRequest(stack=ref, is_stale=is_stale, include_stacks=True)
        response = await call("ListServices", request, ListServicesResponse)
        if response.stacks:
            groups = stackstatus.group_by_stack(response.services)
            views = (
                replace(view, services=tuple(groups.get(view.stack.id, ())))
                for view in response.stacks
            )
            return replace(response, stacks=tuple(views))
        # Either there are no stacks, or the manager is from Skep 0.2.0 and sends no views.
        if ref is None:
            listing = ListStacksRequest(is_stale=is_stale)
            stacks = (await call("ListStacks", listing, ListStacksResponse)).stacks
        else:
            stacks = (await call("GetStack", GetRequest(ref=ref, is_stale=is_stale), Stack),)
        if stacks:
            # As on the manager, the services must be at least as recent as their stacks.
            response = await call("ListServices", request, ListServicesResponse)
        groups = stackstatus.group_by_stack(response.services)
        views = (stackstatus.evaluate(stack, groups.get(stack.id, ())) for stack in stacks)
        return replace(response, stacks=tuple(views))

    async def why(self, ref: str, *, at: str = "") -> StackStory:
        """Explain why a stack isn't as specified: which services are the cause, which only wait for
        them, and what to do. `at` is what the advice's commands need to reach this cluster, such as
        " --context test". Raises NotFound."""
        # It is built on this module, and few calls need it.
        from skep.client import explanations

        return await explanations.of_stack(self._caller, ref, at)

    async def wait(
        self,
        ref: str,
        *,
        timeout_s: float,
        stable_s: float = 0.0,
        progress: Progress | None = None,
        revision: int | None = None,
    ) -> StackView:
        """Wait for the manager's verdict on a stack's latest deploy.

        Args:
            ref: Name or ID of the stack.
            timeout_s: How long to wait. A timeout does not cancel the update.
            stable_s: How long the stack must stay successful.
            progress: Called with each view that is read, and awaited if it is a coroutine.
            revision: The revision that a deploy returned. By default, later deploys are followed.

        Returns:
            The last view. Its `warnings` list the problems that did not fail the deploy. If
            `revision` completed just before another deploy, the view describes that later deploy.

        Raises:
            RolledBack: The update failed, and the previous revision is running again.
            UpdatePaused: The update or its rollback failed and is paused.
            GivenUp: A first deploy or a job failed, or failed tasks are no longer restarted.
            Superseded: The stack was removed, or `revision` was replaced before it completed.
            NotConverged: There was no verdict within `timeout_s`.
            NotFound: The stack does not exist.
        """
        clock = self._caller.clock
        waiting, ends = StackWaiting(stable_s, revision), clock.now() + timeout_s
        while (left_s := ends - clock.now()) > 0 or waiting.view is None:
            try:
                view = await self.whole(ref, deadline_s=max(left_s, POLL_INTERVAL_S))
            except (Unavailable, OutcomeUnknown):
                if waiting.view is None:
                    raise
                continue
            except NotFound:
                if waiting.view is None:
                    raise
                raise waiting.removed(waiting.view.stack.name) from None
            if progress is not None and (waited := progress(view)) is not None:
                await waited
            if waiting.is_over(view, clock.now()):
                return view
            await clock.sleep(min(POLL_INTERVAL_S, max(0.0, ends - clock.now())))
        raise waiting.timed_out(timeout_s)

    async def remove(self, ref: str) -> RemoveResponse:
        """Remove the stack with its services. Raises NotFound."""
        return await self._remove("RemoveStack", ref)


def _may_share_data_or_traffic(spec: StackSpec) -> bool:
    """Whether a stack has a mount or an external network."""
    declared = {network.name for network in spec.networks}
    return any(
        service.task.run.mounts or any(use.network not in declared for use in service.task.networks)
        for service in spec.services
    )
