"""The API handlers for following repositories, which a manager loads on their first call."""

from __future__ import annotations

from typing import NamedTuple

from skep.client.errors import ClientError, PermissionDenied, to_call
from skep.domain.address import PUBLIC_LISTENERS_HINT, parse_address, web_ui_url
from skep.domain.base import pairs, replace
from skep.domain.identity import current_caller
from skep.domain.messages.git import (
    WEBHOOK_PATH,
    FollowStackRequest,
    FollowStackResponse,
    GetRecipientRequest,
    GetRecipientResponse,
    RequestPollsRequest,
    RequestPollsResponse,
)
from skep.domain.messages.planning import PlanError, PlanStackResponse
from skep.domain.rows.git import GitSource, StackKeys
from skep.domain.rows.objects import Cluster, IdempotencyRecord
from skep.errors import CallError, Code, Rejected
from skep.manager.cluster.context import ApiContext
from skep.manager.controllers.git.adapters import age, child
from skep.manager.controllers.git.core import attempts, requests, urls
from skep.manager.controllers.git.core.deploys import deploy_options
from skep.manager.controllers.git.core.repositories import CommitStack, Head, ReadRequest
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.authors import is_limited
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.workloads.authorization.core.ownership import denied
from skep.manager.workloads.authorization.core.permissions import stack_permissions
from skep.manager.workloads.authorization.core.targets import check_targets

# Includes the wait for a child process. A forwarded call has 120 s, and the plan needs a few.
READ_DEADLINE_S = 100.0


class _Draft(NamedTuple):
    """The source that a request would store, and how the leader would then read its commit."""

    source: GitSource
    read: ReadRequest
    warnings: tuple[str, ...]


async def follow_stack(context: ApiContext, request: FollowStackRequest) -> FollowStackResponse:
    """Plan the deploy of the current commit or, if that commit is confirmed, store the source."""
    _authorize(context, "FollowStack", request)
    try:
        if not request.confirmed_commit:
            return await _plan(context, _prepare(context, request))
        # A retry gets the stored response, even if the reference has moved since.
        if context.store.tables.get(IdempotencyRecord, request.request_id) is None:
            await _check_unmoved(context, _prepare(context, request))
    except TimeoutError:
        raise failed_precondition(
            f"failed to read the repository within {READ_DEADLINE_S:g} s; try again"
        ) from None
    response: FollowStackResponse = await context.mutate(requests.store_source, request)
    keys, leader = context.store.tables.get(StackKeys, request.name), context.leader.address
    origin = "" if leader is None else web_ui_url(parse_address(leader)[0])
    if leader and not any(
        row.find_web_ui_host((leader,)) for row in context.store.tables.all(Cluster)
    ):
        warning = f"the webhook does not work yet: {PUBLIC_LISTENERS_HINT}"
        response = replace(response, webhook_warning=warning)
    return replace(
        response,
        webhook_url=f"{origin}{WEBHOOK_PATH}{request.name}",
        webhook_secret="" if keys is None else keys.webhook_secret,
    )


def _authorize(context: ApiContext, method: str, request: object) -> None:
    check_targets(context.store.tables, current_caller.get(), f"skep.v1.Control/{method}", request)


def _prepare(context: ApiContext, request: FollowStackRequest) -> _Draft:
    """Apply a request in a transaction that is never committed."""
    tx = Transaction(context.store.tables, context.store.wall_ns)
    tx.caller = current_caller.get()
    source, warnings = requests.write_source(tx, request, "")
    return _Draft(source, attempts.build_request(tx, source), warnings)


def _check_head(draft: _Draft, head: Head) -> None:
    if head.error:
        problem = f"failed to read {draft.source.spec.url}: {head.error}"
        raise failed_precondition("; ".join((problem, *draft.warnings)))


async def _check_unmoved(context: ApiContext, draft: _Draft) -> None:
    poll = child.ChildRepositories().poll([draft.read.remote])
    (head,) = await context.env.clock.within(READ_DEADLINE_S, poll)
    _check_head(draft, head)
    source = draft.source
    if head.commit != source.confirmed_commit:
        raise CallError(
            Code.ABORTED,
            f"{urls.describe_reference(source.spec.reference)} has moved from "
            f"{source.confirmed_commit[:12]} to {head.commit[:12]} since the plan, so "
            "nothing was changed",
        )


async def _plan(context: ApiContext, draft: _Draft) -> FollowStackResponse:
    source = draft.source
    read = child.ChildRepositories().read(draft.read)
    result = await context.env.clock.within(READ_DEADLINE_S, read)
    head = result.head
    _check_head(draft, head)
    assert result.stack is not None, source.id
    spec = replace(
        source.spec, reference=head.reference, host_key=source.spec.host_key or head.host_key
    )
    url = urls.parse_url(spec.url)
    return FollowStackResponse(
        source=replace(source, spec=spec, confirmed_commit=head.commit),
        host=url.host,
        port=url.port,
        subject=result.subject,
        warnings=(*draft.warnings, *_recall_rejection(source, head), *result.stack.warnings),
        plan=await _plan_deploy(context, source, result.stack),
    )


def _recall_rejection(source: GitSource, head: Head) -> tuple[str, ...]:
    """Say why a commit was not deployed unattended. Confirming its plan may override that."""
    attempt = source.attempt
    if attempt is None or attempt.commit != head.commit or not attempt.error:
        return ()
    # The advice at the end is to run this command.
    return (f"the leader did not deploy this commit: {str(attempt.error).partition('; to ')[0]}",)


async def _plan_deploy(
    context: ApiContext, source: GitSource, stack: CommitStack
) -> PlanStackResponse:
    """Plan with the permissions of later deploys. The response has the errors of the commit."""
    try:
        options = deploy_options(source.id, source.spec, stack)
        account = requests.find_planned_account(context.store.tables, source)
        delegation = replace(source.delegation, planned_account=account)
        return await context.connect(source.principal, delegation).stacks.plan(**options)
    except Rejected as error:
        code, messages = Code.INVALID_ARGUMENT.name, stack.errors or (str(error),)
        return PlanStackResponse(errors=tuple(PlanError(code=code, message=m) for m in messages))
    except ClientError as error:
        if not error.is_rejection:
            raise to_call(error) from None
        errors = tuple(map(_describe_error, (error, *error.others)))
        return PlanStackResponse(errors=errors, spec_notes=error.warnings)


def _describe_error(error: ClientError) -> PlanError:
    message = error.message
    if isinstance(error, PermissionDenied) and not is_limited(current_caller.get()):
        message += (
            "; commits have a deployer's permissions, unless you add --privileged, which gives "
            "control of the cluster to everyone who can push"
        )
    return PlanError(code=to_call(error).code.name, message=message, details=pairs(error.details))


async def get_recipient(context: ApiContext, request: GetRecipientRequest) -> GetRecipientResponse:
    """Return a stack's public age key. A user who can change the stack creates it on first use."""
    tables, name = context.store.tables, request.name
    _authorize(context, "GetRecipient", request)
    requests.check_stack(tables, name, "have a key")
    if (keys := tables.get(StackKeys, name)) is not None and keys.age_recipient:
        return GetRecipientResponse(recipient=keys.age_recipient)
    if stack_permissions(tables, current_caller.get(), name).denial_reason:
        raise denied(f"stack {name!r} has no key yet, and only its deployers may create one")
    identity, recipient = await context.env.sandbox.run_isolated(age.generate_key)

    def store(tx: Transaction, request: GetRecipientRequest) -> GetRecipientResponse:
        return GetRecipientResponse(recipient=requests.store_age_key(tx, name, identity, recipient))

    response: GetRecipientResponse = await context.mutate(store, request)
    return response


async def request_polls(context: ApiContext, request: RequestPollsRequest) -> RequestPollsResponse:
    """Make the leader poll now. The calling manager has authenticated and limited the webhooks."""
    await context.store.update(lambda tx: requests.mark_for_polling(tx, request.stacks))
    return RequestPollsResponse()
