"""Implements the `skep.v1.Control` and `skep.v1.Users` services: mutations and reads.

The leader serves all calls. Other managers forward calls to it, except for reads that allow stale
data.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from typing import Any, TypeVar, get_type_hints

from skep.api import codec
from skep.api.methods import METHODS
from skep.domain.base import Struct, encode, replace
from skep.domain.checks.service import check_request_id
from skep.domain.confidential import REDACTED
from skep.domain.fairness import RateLimiter
from skep.domain.identity import Caller, current_caller
from skep.domain.messages.autolock import KEY_BYTES, format_unlock_key
from skep.domain.messages.control import DeployStackResponse
from skep.domain.messages.planning import PlanStackRequest, PlanStackResponse
from skep.domain.rows.git import GIT_DEPLOY, GitSource, StackKeys
from skep.domain.rows.objects import Service
from skep.domain.rows.users import User
from skep.errors import CallError, Code, Retryable
from skep.manager.api.control.core import (
    budgets,
    canary,
    duplicates,
    jobs,
    lifecycle,
    services,
    stacks,
    users,
    volumes,
)
from skep.manager.api.control.core.disk_alerts import with_disk_alerts
from skep.manager.api.control.core.idempotency import is_own_retry, run_once
from skep.manager.api.control.core.nodes import update_node
from skep.manager.api.control.core.notices import announce_privileges
from skep.manager.api.control.core.placeholders import resolve_placeholders
from skep.manager.api.control.core.planning import plan_stack, with_all_errors
from skep.manager.api.control.core.refresh import refresh
from skep.manager.api.control.core.stored import adds_no_spec
from skep.manager.api.control.features import CALL_DEADLINE_S, FEATURES, MethodType, get_method_name
from skep.manager.api.control.images import ImageResolver
from skep.manager.api.control.paths import PathProber, probe_lost_files
from skep.manager.api.control.reads import Read, Reads
from skep.manager.api.responses import Responses
from skep.manager.cluster.context import ApiContext
from skep.manager.cluster.leader.client import LeaderClient, catch_up
from skep.manager.database.reconciler.index import LiveIndex
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.database.store.core.volume_names import display_volumes
from skep.manager.database.store.store import NotLeading, Store
from skep.manager.orchestration.identity.core.authentication import check_not_revoked
from skep.manager.orchestration.identity.meter import UserMeter
from skep.manager.orchestration.identity.responses import RESPONSES, Shape
from skep.manager.workloads.authorization.core import audit, permissions, writes
from skep.manager.workloads.authorization.core.targets import check_targets
from skep.manager.workloads.images.core import digests, pinning, registry
from skep.manager.workloads.images.core.pins import choose_pins
from skep.manager.workloads.mounts.core import adoption
from skep.manager.workloads.mounts.core.path_survey import PathSurvey
from skep.manager.workloads.nodes.core import cluster, nodes
from skep.manager.workloads.resources.core import (
    autolock,
    files,
    networks,
    quotas,
    storage,
)
from skep.manager.workloads.resources.core.find import find
from skep.manager.workloads.stacks.core import oneoffs
from skep.manager.workloads.stacks.core.releases import opening
from skep.runtime.env import CallHandler, Env

# Reads that are audited like mutations, because they return a secret.
AUDITED_READS = frozenset(("skep.v1.Control/GetUnlockKey", "skep.v1.Control/GetRecoveryKey"))
PLAN, PULL = "skep.v1.Control/PlanStack", "skep.v1.Control/PullImages"

T = TypeVar("T")
S = TypeVar("S", bound=Struct)
_Change = Callable[[Transaction, User | None, quotas.Count | None], T]
"""A mutation. It receives the transaction and, for a limited user, that user and their usage."""

MUTATIONS: Mapping[str, tuple[Callable[..., Any], ...]] = {
    "skep.v1.Control": (
        update_node,
        nodes.remove_node,
        duplicates.accept_duplicate,
        duplicates.dismiss_duplicate,
        services.create_service,
        services.update_service,
        services.rollback_service,
        canary.promote_service,
        canary.abort_service,
        services.remove_service,
        services.remove_task,
        services.restart_task,
        budgets.override_budget,
        jobs.run_job,
        jobs.pause_job,
        oneoffs.start_one_off,
        stacks.deploy_stack,
        stacks.remove_stack,
        lifecycle.stop_stack,
        lifecycle.start_stack,
        lifecycle.restart_stack,
        lifecycle.take_down_stack,
        networks.create_network,
        networks.update_network,
        networks.remove_network,
        files.create_config,
        files.remove_config,
        files.create_secret,
        files.remove_secret,
        files.set_registry,
        files.remove_registry,
        adoption.create_volume,
        volumes.remove_volume,
        registry.remove_image,
        autolock.set_autolock,
        cluster.update_cluster,
        storage.enable_storage,
    ),
    "skep.v1.Users": (
        users.create_user,
        users.rotate_user,
        users.set_quota,
        users.renew_user,
        users.remove_user,
    ),
}
"""The mutation functions of each service. A function's name determines its RPC: `update_node`
implements UpdateNode. Its annotations define the request and response types, and whether it takes
an ID or unlock key generator.
"""


class _MustWait(Exception):
    """A queued transaction was skipped because its user exceeded their time budget."""


class Control:
    """Handlers for the control API (see proto/skep/v1/control.proto and users.proto)."""

    def __init__(  # noqa: PLR0913
        self,
        env: Env,
        store: Store,
        leader: LeaderClient,
        note: audit.RecordCall = audit.discard,
        *,
        release: str = "",
        meter: UserMeter | None = None,
        execs: Any = None,
        connect: Any = None,
    ) -> None:
        self._env = env
        self._execs = execs
        self._connect = connect
        self._meter = meter or UserMeter(env)
        self._note = note
        self._store = store
        self._leader = leader
        self._images = ImageResolver(env, store, leader)
        self._paths = PathProber(env, store, leader, self._meter)
        self._rate_limiter = RateLimiter()
        self._owners = LiveIndex(store, quotas.UsageIndex)
        store.subscribe(lambda changes: self._owners.on_commit(len(changes)))
        self.responses = Responses(env, store)
        self.reads = Reads(env, store, leader, release, self._owners, self._meter)

    def handlers(self) -> dict[str, CallHandler]:
        """Return the handlers for all methods and their forwarded variants."""
        handlers: dict[str, CallHandler] = {}
        for service, changes in MUTATIONS.items():
            for change in changes:
                method = f"{service}/{get_method_name(change)}"
                handlers.update(self._audit_denials(method, self._mutation(method, change)))
        handlers.update(self._audit_denials(PLAN, self._plan))
        handlers.update(self._audit_denials(PULL, self._pull))
        for service, reads in self.reads.by_service().items():
            for read in reads:
                handlers.update(self._read(f"{service}/{get_method_name(read)}", read))
        for method, feature in FEATURES.items():
            if feature.type is MethodType.READ:
                handlers.update(self._read(method, functools.partial(self._call_feature, method)))
            else:
                handler = functools.partial(self._handle_feature, method)
                handlers.update(self._audit_denials(method, handler))
        return handlers

    async def _handle_feature(self, method: str, data: bytes) -> bytes:
        if FEATURES[method].type is MethodType.MUTATION:
            return await self._mutation(method, FEATURES[method].load())(data)
        request = self._decode(METHODS[method].request, data)
        await catch_up(self._store)
        return await self.responses.encode(await self._call_feature(method, request))

    def _call_feature(self, method: str, request: Struct) -> Any:
        async def mutate(change: Callable[..., Any], request: Struct) -> Struct:
            response = await self._mutation(method, change)(codec.encode(request))
            return codec.decode(METHODS[method].response, response)

        parts = self._env, self._store, self._leader, self._note, self._execs
        return FEATURES[method].load()(ApiContext(*parts, mutate, self._connect), request)

    def _audit_denials(self, method: str, handler: CallHandler) -> dict[str, CallHandler]:
        """Return the leader's handlers for a call, wrapped to record denials in the audit log."""

        async def handle(data: bytes) -> bytes:
            try:
                return await handler(data)
            except CallError as error:
                if error.code is Code.PERMISSION_DENIED:
                    request = codec.decode(METHODS[method].request, data)
                    self._note(method, audit.subject_of(request), error.message)
                raise self._display_volumes(error) from None

        if method in FEATURES and FEATURES[method].type is MethodType.CALL:
            return self._leader.call_handlers(method, handle, deadline_s=CALL_DEADLINE_S)
        return self._leader.call_handlers(method, handle)

    def _display_volumes(self, error: CallError) -> CallError:
        message = display_volumes(self._store.tables, error.message)
        return error if message == error.message else CallError(error.code, message, error.details)

    def _mutation(self, method: str, change: Callable[..., Any]) -> CallHandler:
        hints, ids = _hints(change), self._env.ids
        sources = {"new_id": ids.new_id, "new_key": self._new_unlock_key, "ids": ids}
        generators = {name: source for name, source in sources.items() if name in hints}
        is_probed = digests.has_specs(hints["request"]) or "survey" in hints

        async def handle(data: bytes) -> bytes:
            sent = self._decode(hints["request"], data)
            check_request_id(sent)
            # Capture the caller now: transactions of several callers run together in a different
            # task.
            caller = current_caller.get()
            request = self._resolve(caller, method, sent, data)
            await self._throttle(caller, request, len(data if request is sent else encode(request)))

            def authorize() -> None:
                self._check_early(caller, method, request)

            # This can take seconds, so it must happen outside the transaction.
            images, survey = (
                await self._query_nodes(request, authorize) if is_probed else ({}, None)
            )
            inputs: Mapping[str, object] = (
                {**generators, "survey": survey} if "survey" in hints else generators
            )
            if "findings" in hints:
                authorize()
                findings = await probe_lost_files(self._env, self._store, self._leader, request)
                inputs = {**inputs, "findings": findings}

            def run(tx: Transaction, user: User | None, usage: quotas.Count | None) -> Any:
                def write() -> Any:
                    if images is None:
                        # The request's images were not resolved or checked.
                        raise CallError(Code.UNAVAILABLE, "the request ID has expired")
                    # The stored values may have changed while the nodes were queried.
                    latest = (
                        sent if request is sent else resolve_placeholders(tx, caller, method, sent)
                    )
                    pins = choose_pins(tx, latest, images, tx.now_ns)
                    response = change(tx, pinning.apply_pins(tx, latest, pins, user), **inputs)
                    response = with_disk_alerts(
                        tx, pinning.record_image_problems(tx, response, pins)
                    )
                    response = pinning.with_image_notes(tx, request, response, pins)
                    if change is not users.renew_user:
                        writes.check_writes(tx, user, usage)
                    pinning.record_digests(tx, request, pins)
                    quotas.set_owner(tx, "" if user is None else user.id)
                    response = _apply_git_rules(tx, request, response)
                    announce_privileges(tx)
                    if isinstance(response, DeployStackResponse):
                        return replace(response, stack=opening.hold_back(tx, response.stack.id))
                    return response

                if not is_own_retry(tx, request):
                    quotas.check_request(tx, user, request)
                    check_targets(tx, caller, method, request)
                return run_once(tx, method, sent, hints["return"], write)

            response = await self._commit(caller, request, run)
            response = refresh(self._store.tables, response)
            return await self.responses.encode(response, is_authorized=True)

        return handle

    async def _throttle(self, caller: Caller | None, request: Struct, size_bytes: int) -> None:
        """Delay a limited user's write until it fits into that user's rate limit."""
        if caller is not None and caller.identity.role.is_limited:
            size_bytes += self._size_of(getattr(request, "ref", ""))
            if wait_s := self._rate_limiter.reserve(caller, self._env.now(), size_bytes):
                await self._env.clock.sleep(wait_s)
                await self._meter.wait()

    def _resolve(self, caller: Caller | None, method: str, request: S, data: bytes) -> S:
        if REDACTED.encode() not in data:
            return request
        tables = self._store.tables
        resolve = functools.partial(resolve_placeholders, tables, caller, method, request)
        return self._meter.run_limited(resolve)

    async def _query_nodes(
        self, request: Struct, authorize: Callable[[], None]
    ) -> tuple[digests.Resolutions | None, PathSurvey]:
        """Resolve a request's images and probe for its paths and volumes, concurrently."""
        resolution = self._images.resolve(request, authorize)
        return await self._paths.survey_during(resolution, request, current_caller.get())

    def _check_early(self, caller: Caller | None, method: str, request: Struct) -> None:
        """Check permissions and quota before any image is resolved. Raise CallError if denied."""
        tables = self._store.tables
        quotas.check_request(tables, permissions.limited_user(tables, caller), request)
        check_targets(tables, caller, method, request)

    def _decode(self, kind: type[S], data: bytes) -> S:
        return self._meter.run_limited(functools.partial(codec.decode, kind, data))

    async def _commit(self, caller: Caller | None, request: Struct, change: _Change[T]) -> T:
        """Commit a change, waiting first if its user is being throttled."""

        def run(tx: Transaction) -> T:
            if self._meter.must_wait(caller):
                raise _MustWait
            with self._meter.time(caller):
                return self._run_as(tx, caller, request, change)

        while True:
            try:
                return await self._store.update(run)
            except _MustWait:
                await self._meter.wait()
            except NotLeading:
                # Nothing was written. By the time the client retries, there will be a leader.
                raise CallError(Code.UNAVAILABLE, "leadership has just changed") from None
            except Retryable as error:
                details = {"retry-after-ms": "200"}
                raise CallError(Code.RESOURCE_EXHAUSTED, str(error), details) from None

    def _run_as(
        self, tx: Transaction, caller: Caller | None, request: Struct, change: _Change[T]
    ) -> T:
        """Run a change on behalf of a caller.

        For limited users, changes that add a spec are subject to the caller's time limit.
        """
        check_not_revoked(tx, caller)
        tx.caller = caller
        user = permissions.limited_user(tx, caller)
        if user is None:
            return change(tx, None, None)
        # Updating the index must not be interrupted.
        run = functools.partial(change, tx, user, self._owners.at(tx).usage_of(user.id))
        return run() if adds_no_spec(tx, request) else self._meter.run_limited_for(caller, run)

    async def _plan(self, data: bytes) -> bytes:
        """Return the changes that a deploy would make, or fail as the deploy would."""
        request = self._decode(PlanStackRequest, data)
        await catch_up(self._store)
        await self._meter.wait()
        caller = current_caller.get()
        self._check_early(caller, PLAN, request)
        request = self._resolve(caller, PLAN, request, data)
        # A plan is never a retry.
        deploy = replace(request.deploy, request_id="")
        resolution = self._images.resolve(request.deploy, lambda: None, is_plan=True)
        images, survey = await self._paths.survey_during(resolution, deploy, caller)

        def plan(
            tx: Transaction, user: User | None, usage: quotas.Count | None
        ) -> PlanStackResponse:
            def run() -> PlanStackResponse:
                registry.assume_pushed(tx, user, deploy.spec.services)
                pins = choose_pins(tx, deploy, images or {}, tx.now_ns)
                pinned = replace(request, deploy=pinning.apply_pins(tx, deploy, pins, user))
                authorize = functools.partial(writes.check_writes, tx, user, usage)
                planned = plan_stack(tx, pinned, self._env.ids.new_id, authorize, survey)
                return replace(planned, image_notes=pinning.list_warnings(pins))

            return with_all_errors(tx, run) if request.all_errors else run()

        await self._meter.wait()
        tx = Transaction(self._store.tables, self._store.wall_ns)
        response = self._run_as(tx, caller, request, plan)
        if denials := [e for e in response.errors if e.code == Code.PERMISSION_DENIED.name]:
            self._note(PLAN, audit.subject_of(request), denials[0].message)
        return await self.responses.encode(response, is_authorized=True)

    async def _pull(self, data: bytes) -> bytes:
        """Start or continue a pull, and return its state."""
        request = self._decode(METHODS[PULL].request, data)
        check_request_id(request)
        await catch_up(self._store)
        await self._meter.wait()
        self._check_early(current_caller.get(), PULL, request)
        response = await self._pulls.poll(
            request, lambda change: self._mutation(PULL, change)(data)
        )
        return await self.responses.encode(response, is_authorized=True)

    @functools.cached_property
    def _pulls(self) -> Any:
        from skep.manager.api.control.pulls import Pulls

        return Pulls(self._env, self._store, self._images)

    def _read(self, method: str, read: Read) -> dict[str, CallHandler]:
        kind, is_paged = METHODS[method].request, RESPONSES[method].shape is Shape.PAGED

        async def handle(data: bytes) -> bytes:
            request = codec.decode(kind, data)
            if is_paged and (page := await self.responses.resume_list(request)) is not None:
                return page
            if not getattr(request, "allow_stale", False):
                await catch_up(self._store)
            if method in AUDITED_READS:
                check_not_revoked(self._store.tables, current_caller.get())
                self._note(method, "", "")
            await self._meter.wait()
            try:
                response = read(request)
                response = response if isinstance(response, Struct) else await response
            except CallError as error:
                raise self._display_volumes(error) from None
            if is_paged:
                return await self.responses.encode_list(request, response)
            return await self.responses.encode(response)

        at_leader = self._leader.call_handlers(method, handle)

        async def dispatch(data: bytes) -> bytes:
            is_stale = getattr(codec.decode(kind, data), "allow_stale", False)
            return await (handle if is_stale else at_leader[method])(data)

        return {**at_leader, method: dispatch}

    def _size_of(self, ref: str) -> int:
        """Return the encoded size of the service spec that a request refers to, or 0.

        Even a small request, such as pausing a job, can rewrite the whole spec.
        """
        try:
            return len(encode(find(self._store.tables, Service, ref).spec))
        except CallError:
            return 0

    def _new_unlock_key(self) -> str:
        return format_unlock_key(self._env.rng.randbytes(KEY_BYTES))


def _apply_git_rules(tx: Transaction, request: Struct, response: S) -> S:
    """Apply the rules for stacks that follow a repository. They are imported on first use."""
    delegation = None if tx.caller is None else tx.caller.delegation
    is_from_git = delegation is not None and delegation.action == GIT_DEPLOY
    if not (is_from_git or tx.base.count(GitSource) or tx.base.count(StackKeys)):
        return response
    from skep.manager.workloads.stacks.core.following.writes import apply_rules

    return apply_rules(tx, request, response)


# The cache is bounded because `ApiContext.mutate` accepts closures.
@functools.lru_cache(maxsize=128)
def _hints(function: Callable[..., Any]) -> Mapping[str, Any]:
    """Return a function's parameter and return types."""
    return get_type_hints(function)
