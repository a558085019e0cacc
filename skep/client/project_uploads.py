"""Uploads the content of the paths that a stack mounts from its project directory."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator

from skep.client.calls import Caller
from skep.client.errors import ClientError, InvalidArgument, from_call
from skep.client.storage import Secrets
from skep.domain import bundles
from skep.domain.base import replace
from skep.domain.messages.control import ResolveImage
from skep.domain.messages.planning import PlanStackRequest, PlanStackResponse
from skep.domain.project import part_name
from skep.domain.spec.service import StackSpec
from skep.domain.spec.storage import LocalPath, SecretSpec
from skep.errors import CallError, Code


async def request_plan(caller: Caller, request: PlanStackRequest) -> PlanStackResponse:
    """Request a plan, without sending the content of project paths.

    Raises:
        ClientError: The error with which a deploy would fail. `others` has all further errors.
    """
    spec = request.deploy.spec
    paths = tuple(map(_without_bundles, spec.local_paths))
    deploy = replace(request.deploy, spec=replace(spec, local_paths=paths))
    request = replace(request, deploy=deploy, all_errors=True)
    return check_plan(await caller.call("PlanStack", request, PlanStackResponse))


def check_plan(response: PlanStackResponse) -> PlanStackResponse:
    """Return a plan, or raise its first error as a ClientError that has the rest as `others`."""
    if not response.errors:
        return response
    first, *others = (
        from_call(CallError(Code[error.code], error.message, dict(error.details)))
        for error in response.errors
    )
    first.others, first.warnings = tuple(others), response.spec_notes
    raise first


@contextlib.asynccontextmanager
async def reporting_all_errors(caller: Caller, plan: PlanStackRequest) -> AsyncIterator[None]:
    """If a deploy is rejected, add the other errors of its plan: a deploy stops at the first."""
    try:
        yield
    except ClientError as error:
        if not error.is_rejection or (isinstance(error, InvalidArgument) and not error.field):
            raise
        deploy = replace(plan.deploy, resolve_image=ResolveImage.NEVER)
        try:
            await request_plan(caller, replace(plan, deploy=deploy))
        except ClientError as planned:
            reported = (planned, *planned.others)
            if any(item.message == error.message for item in reported):
                error.others = tuple(item for item in reported if item.message != error.message)
                error.warnings = planned.warnings
        raise


async def upload_content(caller: Caller, request: PlanStackRequest) -> StackSpec:
    """Upload the content that a deploy needs, and return the spec to deploy.

    A plan comes first, so that nothing is uploaded for a deploy that the managers would reject, or
    for a path that is unchanged, a developer's data, or used in place.
    """
    spec = request.deploy.spec
    if not spec.local_paths:
        return spec
    deploy = replace(request.deploy, resolve_image=ResolveImage.NEVER)
    plan = await request_plan(caller, replace(request, deploy=deploy))
    outcomes = {outcome.path: outcome for outcome in plan.mounts}
    paths = []
    for local in spec.local_paths:
        outcome, tracked = outcomes.get(local.path), local.tracked
        if outcome is not None and outcome.needs_upload:
            local = replace(local, parts=await _upload(caller, spec.name, local.path, local.bundle))
        if outcome is not None and outcome.needs_tracked_upload and tracked is not None:
            parts = await _upload(caller, spec.name, local.path, tracked.bundle)
            local = replace(local, tracked=replace(tracked, parts=parts))
        paths.append(_without_bundles(local))
    return replace(spec, local_paths=tuple(paths))


async def _upload(caller: Caller, stack: str, path: str, bundle: bytes) -> tuple[str, ...]:
    names = []
    for number, data in enumerate(bundles.split(bundle)):
        part = SecretSpec(name=part_name(stack, path, number), data=data)
        names.append((await Secrets(caller).create(part, stack=stack, versioned=True)).name)
    return tuple(names)


def _without_bundles(local: LocalPath) -> LocalPath:
    tracked = None if local.tracked is None else replace(local.tracked, bundle=b"")
    return replace(local, bundle=b"", tracked=tracked)
