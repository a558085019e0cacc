"""Calls to managers, with retries and failover.

Every attempt of a write uses the same request ID. The cluster stores the response to each request,
so retrying after a lost response does not apply the write twice.

Managers can be replaced while a client is running, so the client periodically refreshes their
addresses. It also keeps the initial addresses, which may be the only ones that it can reach. A
client that uses SSH keeps only those, because the control ports are probably closed to it.
"""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Protocol, TypeVar, cast

from skep import ssh
from skep.api import codec
from skep.client.env import ClientEnv
from skep.client.errors import (
    ClientError,
    Conflict,
    FailedPrecondition,
    InvalidArgument,
    OutcomeUnknown,
    PermissionDenied,
    ServerError,
    Unavailable,
    from_call,
)
from skep.domain.base import Struct, replace
from skep.domain.messages.control import (
    GetClusterRequest,
    GetClusterResponse,
    GetRequest,
    RemoveRequest,
    RemoveResponse,
)
from skep.errors import (
    FAILED_ADDRESS,
    LOGIN_FAILED,
    NEEDS_IDENTITY,
    WAITING,
    CallError,
    Code,
    Rejected,
)
from skep.runtime.backoff import backoff_delay
from skep.runtime.env import Channel, Stream

SERVICE = "skep.v1.Control"

# Keeps a hung manager from consuming the entire deadline. A healthy manager responds within
# milliseconds, within 1-2 s during an election, and within 3.1 s if it queries registries.
ATTEMPT_LIMIT_S = 4.0
FIRST_DELAY_S = 0.05
DELAY_LIMIT_S = 1.0
# Long enough that short commands never refresh, but shorter than the time needed to replace all
# managers.
REFRESH_PERIOD_S = 60.0
REFRESH_DEADLINE_S = 1.0
LIST_RESTARTS = 3

_NOT_APPLIED = frozenset({Code.UNAVAILABLE, Code.RESOURCE_EXHAUSTED})
_MAYBE_APPLIED = frozenset({Code.UNKNOWN, Code.DEADLINE_EXCEEDED})

# Any other method counts as a write. A command in a task changes nothing that the managers store.
_READ_PREFIXES = ("Get", "List", "Plan", "Check", "Diagnose", "Watch", "Read", "Observe")
_OTHER_READS = ("BackupCluster", "CreateLoginLink", "TestChannel", "Forward", "Exec", "Copy")

R = TypeVar("R", bound=Struct)


def is_write(method: str, request: Struct) -> bool:
    """Return whether a call can change the cluster."""
    if method == "GetJoinToken":
        return bool(getattr(request, "rotate", False))
    if method == "AccessVolume":
        return getattr(request, "volume").action.value not in ("export", "measure")  # noqa: B009
    return not (method.startswith(_READ_PREFIXES) or method in _OTHER_READS)


class LoginChannel(Channel, Protocol):
    """The channel of an ssh:// address."""

    async def log_in(self) -> None:
        """Prepare for a call, which may involve prompts. Raise CallError on failure."""


class Caller:
    """Sends calls to the managers, failing over when the current manager stops responding."""

    def __init__(
        self,
        addresses: Sequence[str],
        env: ClientEnv,
        deadline_s: float,
        *,
        reveal_tasks: bool = True,
    ) -> None:
        """Initialize the caller. Without `reveal_tasks`, responses keep their `TaskText`."""
        if not addresses:
            raise ValueError("at least one manager address is required")
        self.clock = env.clock
        self.ids = env.ids
        self.tasks = env.tasks
        self.deadline_s = deadline_s
        self.addresses = tuple(addresses)
        self.uses_ssh = any(map(ssh.is_address, addresses))
        self.login_errors: dict[str, str] = {}
        """The messages of SSH failures that the user must fix, by address."""
        self._initial_addresses = self.addresses
        self._env = env
        self._decode = codec.decode_revealed if reveal_tasks else codec.decode
        self._channels = {address: env.transport.channel(address) for address in addresses}
        self._index = 0
        self._refreshed_at: float | None = None
        self.on_first_write: Callable[[], Awaitable[None]] | None = None
        self.has_written = False
        """Whether a call that can change the cluster has been started."""

    async def prepare_write(self) -> None:
        """Await `on_first_write`, unless that has been done."""
        callback, self.on_first_write = self.on_first_write, None
        if callback is not None:
            await callback()

    async def _prepare(self, method: str, request: Struct) -> None:
        if is_write(method, request):
            await self.prepare_write()
            self.has_written = True

    async def check_upgraded(self) -> None:
        """Raise FailedPrecondition before a request with options that 0.4.0 would ignore."""
        info = await self.call("GetCluster", GetClusterRequest(), GetClusterResponse)
        if info.cluster.feature_level < 2:
            raise FailedPrecondition(
                "this requires all managers to run 0.5.0 or later; see 'skep cluster status'"
            )

    async def close(self) -> None:
        """Close the connections."""
        for channel in self._channels.values():
            await channel.close()

    async def call(
        self,
        method: str,
        request: Struct,
        response_type: type[R],
        *,
        deadline_s: float | None = None,
        service: str = SERVICE,
    ) -> R:
        """Send a request and return the response. `deadline_s` covers all attempts.

        It starts over while the leader reports that it is waiting for an image registry.

        The pages of a list are combined into one response, and each has its own deadline.

        Raises:
            ClientError: The request was rejected, or the deadline passed.
        """
        await self._prepare(method, request)
        if hasattr(request, "paginate"):
            return await self._call_paged(service, method, request, response_type, deadline_s)
        attempts = _Attempts(self, deadline_s)
        return await self._call(service, method, request, response_type, attempts)

    async def call_slow(
        self, method: str, request: Struct, response_type: type[R], *, deadline_s: float
    ) -> R:
        """Like `call`, for a method that waits for another machine. One attempt may take all
        of `deadline_s`.
        """
        await self._prepare(method, request)
        # Select a responsive manager first, because a hung one would consume the deadline.
        await self.call("GetCluster", GetClusterRequest(), GetClusterResponse)
        attempts = _Attempts(self, deadline_s, limit_s=deadline_s)
        return await self._call(SERVICE, method, request, response_type, attempts)

    async def _call_paged(
        self,
        service: str,
        method: str,
        request: Struct,
        response_type: type[R],
        deadline_s: float | None,
    ) -> R:
        pages: list[Any] = []
        restarts = 0
        while not pages or pages[-1].next_page_token:
            token = pages[-1].next_page_token if pages else ""
            paged, attempts = (
                replace(request, paginate=True, page_token=token),
                _Attempts(self, deadline_s),
            )
            try:
                pages.append(await self._call(service, method, paged, response_type, attempts))
            except Conflict as error:
                # The token has expired, for example because there is a new leader.
                pages, restarts = [], restarts + 1
                if restarts > LIST_RESTARTS:
                    raise Unavailable(f"failed to read all pages of {method}: {error}") from None
        response: R = _combine_pages(pages)
        return response

    async def _call(
        self,
        service: str,
        method: str,
        request: Struct,
        response_type: type[R],
        attempts: _Attempts,
    ) -> R:
        data = _encode_request(request)
        while True:
            limit_s = await attempts.next()
            address = self.current
            try:
                channel = await self._prepare_channel(address, attempts)
                payload = await channel.call(f"{service}/{method}", data, deadline_s=limit_s)
                response = self._decode(response_type, payload)
                await self.refresh_addresses()
                return response
            except CallError as error:
                attempts.record_failure(address, error)
            except Rejected as error:
                raise ServerError(f"failed to decode the {method} response: {error}") from None

    async def open(self, method: str, request: Struct, *, service: str = SERVICE) -> Stream:
        """Open a stream and send the request on it. Raises ClientError on failure."""
        await self._prepare(method, request)
        data = _encode_request(request)
        attempts = _Attempts(self, None)
        while True:
            limit_s = await attempts.next()
            address = self.current
            try:
                channel = await self._prepare_channel(address, attempts)
                stream = await channel.open(f"{service}/{method}", deadline_s=limit_s)
                await stream.send(data)
                return stream
            except CallError as error:
                attempts.record_failure(address, error)

    async def _prepare_channel(self, address: str, attempts: _Attempts) -> Channel:
        channel = self._channels[address]
        if ssh.is_address(address):
            await attempts.log_in(address, cast(LoginChannel, channel))
        return channel

    def use_next_manager(self) -> None:
        """Send the next attempt to another manager."""
        self._index = (self._index + 1) % len(self.addresses)

    async def refresh_addresses(self) -> None:
        """Refresh the manager addresses if the refresh period has elapsed. Errors are ignored."""
        now = self.clock.now()
        if self._refreshed_at is None:
            # Set lazily, because a client can be created before the event loop and its clock exist.
            self._refreshed_at = now
        if self.uses_ssh or now - self._refreshed_at < REFRESH_PERIOD_S:
            return
        self._refreshed_at = now
        request = codec.encode(GetClusterRequest(allow_stale=True))
        with contextlib.suppress(CallError, Rejected):
            channel, method = self._channels[self.current], f"{SERVICE}/GetCluster"
            response = await channel.call(method, request, deadline_s=REFRESH_DEADLINE_S)
            self._update_addresses(codec.decode(GetClusterResponse, response).managers)

    def _update_addresses(self, managers: Sequence[str]) -> None:
        """Update the address list. Channels to removed managers stay open for in-flight calls."""
        current = self.current
        for address in managers:
            if address not in self._channels:
                self._channels[address] = self._env.transport.channel(address)
        # Keep the current manager, which may still respond even if it was just removed.
        self.addresses = tuple(dict.fromkeys((*self._initial_addresses, *managers, current)))
        self._index = self.addresses.index(current)

    @property
    def current(self) -> str:
        """The address of the manager that receives the next attempt."""
        return self.addresses[self._index]

    @property
    def current_host(self) -> str:
        """The host that this machine connects to in order to reach the current manager."""
        if ssh.is_address(self.current):
            return ssh.parse_address(self.current).destination.host
        return self.current.rpartition(":")[0].strip("[]")


class ResourceClient:
    """Base class for the per-resource clients, such as `Services` and `Nodes`."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller

    async def _get(self, method: str, ref: str, response_type: type[R], *, allow_stale: bool) -> R:
        return await self._caller.call(
            method, GetRequest(ref=ref, allow_stale=allow_stale), response_type
        )

    async def _remove(self, method: str, ref: str, *, service: str = SERVICE) -> RemoveResponse:
        request = RemoveRequest(request_id=self._caller.ids.new_id(), ref=ref)
        return await self._caller.call(method, request, RemoveResponse, service=service)


class _Attempts:
    """Retry state for one call. Each manager is tried once before backoff starts."""

    def __init__(
        self, caller: Caller, deadline_s: float | None, limit_s: float | None = None
    ) -> None:
        self._limit_s = limit_s or ATTEMPT_LIMIT_S
        self._caller = caller
        self._budget_s = caller.deadline_s if deadline_s is None else deadline_s
        self._deadline = caller.clock.now() + self._budget_s
        self._failures = 0
        self._last_error: CallError | None = None
        self._errors_by_address: dict[str, CallError] = {}
        self._may_be_applied = False
        self._failed_logins: set[str] = set()

    async def next(self) -> float:
        """Wait until the next attempt is due, and return its timeout in seconds.

        Raises:
            ClientError: The call's deadline has passed.
        """
        managers = len(self._caller.addresses)
        if self._failures >= managers:
            delay_s = backoff_delay(self._failures // managers - 1, FIRST_DELAY_S, DELAY_LIMIT_S)
            if self._last_error and self._last_error.code is Code.RESOURCE_EXHAUSTED:
                delay_s = DELAY_LIMIT_S
            remaining_s = self._deadline - self._caller.clock.now()
            await self._caller.clock.sleep(max(0.0, min(delay_s, remaining_s)))
        remaining_s = self._deadline - self._caller.clock.now()
        if remaining_s <= 0:
            raise self._timeout_error()
        return min(remaining_s, self._limit_s)

    async def log_in(self, address: str, channel: LoginChannel) -> None:
        """Log in with the deadline suspended, unless the login has failed before in this call."""
        started_at = self._caller.clock.now()
        is_suspended = address not in self._failed_logins
        try:
            await channel.log_in()
        except CallError:
            self._failed_logins.add(address)
            raise
        finally:
            if is_suspended:
                self._deadline += self._caller.clock.now() - started_at

    def record_failure(self, address: str, error: CallError) -> None:
        """Record a retryable failure. Any other failure is raised as ClientError."""
        if error.code not in _NOT_APPLIED and error.code not in _MAYBE_APPLIED:
            raise from_call(error)
        if WAITING in error.details:
            self._deadline = self._caller.clock.now() + self._budget_s
            return
        self._failures += 1
        self._last_error = self._errors_by_address[address] = error
        if self._is_identity_missing():
            raise PermissionDenied(error.message)
        self._may_be_applied |= error.code in _MAYBE_APPLIED
        if LOGIN_FAILED in error.details:
            self._caller.login_errors[address] = error.message
            self._raise_if_locked_out()
        # Concurrent calls share one login, and must not each skip a manager when it fails.
        is_skipped = self._caller.uses_ssh and address != self._caller.current
        if error.code is not Code.RESOURCE_EXHAUSTED and not is_skipped:
            self._caller.use_next_manager()

    def _raise_if_locked_out(self) -> None:
        errors = self._errors_by_address.values()
        if len(errors) == len(set(self._caller.addresses)) and all(
            LOGIN_FAILED in error.details for error in errors
        ):
            raise self._timeout_error()

    def _ssh_error(self) -> ClientError:
        """Report every server, because each may have its own cause, and some may be workers."""
        errors = self._errors_by_address
        reachable = [at for at, error in errors.items() if error.details.get(FAILED_ADDRESS) != at]
        message = "; ".join(
            f"{at} is reachable, but {error.message}" if at in reachable else error.message
            for at, error in errors.items()
        )
        if not reachable:
            is_locked_out = all(LOGIN_FAILED in error.details for error in errors.values())
            details = {LOGIN_FAILED: "true"} if is_locked_out else {}
            return Unavailable(f"cannot reach a manager: {message}", details)
        unreachable = ",".join(_unreachable(self._caller.addresses, errors))
        details = {"answered": reachable[0], "unreachable": unreachable}
        return Unavailable(message, errors[reachable[0]].details | details)

    def _is_identity_missing(self) -> bool:
        """Return whether every manager requires a client certificate, so retrying cannot help.

        Each manager is tried twice, because a dropped connection produces the same error.
        """
        managers = self._caller.addresses
        errors = (self._errors_by_address.get(address) for address in managers)
        return self._failures >= 2 * len(managers) and all(
            error is not None and NEEDS_IDENTITY in error.details for error in errors
        )

    def _timeout_error(self) -> ClientError:
        managers = self._caller.addresses
        addresses = ", ".join(managers)
        reachable, reason = explain_unavailability(managers, self._errors_by_address)
        detail = reason or (f"last error: {self._last_error.message}" if self._last_error else "")
        if self._may_be_applied:
            message = (
                f"no manager at {addresses} confirmed the request within {self._budget_s:g} s, so "
                "it may or may not have been applied"
            )
            return OutcomeUnknown(f"{message} ({detail})" if detail else message)
        if self._caller.uses_ssh and self._last_error:
            return self._ssh_error()
        details = dict(self._last_error.details) if self._last_error else {}
        if reachable:
            unreachable = ",".join(_unreachable(managers, self._errors_by_address))
            return Unavailable(
                reason, details | {"answered": reachable, "unreachable": unreachable}
            )
        message = f"no manager at {addresses} accepted the request within {self._budget_s:g} s"
        return Unavailable(f"{message} ({detail})" if detail else message, details)


def _combine_pages(pages: Sequence[R]) -> R:
    """Return the first page with the objects of all pages."""
    if len(pages) == 1:
        return pages[0]
    lists: dict[str, list[Struct]] = {}
    for page in pages:
        for name in page.__struct_fields__:
            items = getattr(page, name)
            if isinstance(items, tuple) and items and isinstance(items[0], Struct):
                lists.setdefault(name, []).extend(items)
    combined = {name: tuple(items) for name, items in lists.items()}
    return replace(pages[0], next_page_token="", **combined)


def _encode_request(request: Struct) -> bytes:
    try:
        return codec.encode(request)
    except Rejected as error:
        message = f"failed to encode the request: {error}"
        raise InvalidArgument(message, {"field": error.field}) from None


def explain_unavailability(
    managers: Sequence[str], failures: Mapping[str, CallError]
) -> tuple[str, str]:
    """Return the address of a responding manager and the reason it could not serve the call.

    `failures` maps each address to its last error. An error from a manager is preferred over a
    connection error, even if it is older. Both strings are empty if no manager responded.
    """
    responded = {at: e for at, e in failures.items() if e.details.get(FAILED_ADDRESS) != at}
    if not responded:
        return "", ""
    at, error = next(reversed(responded.items()))
    message = error.message
    if (leader := error.details.get(FAILED_ADDRESS)) in managers:
        # The manager failed to forward the call. The raw network error would not help the user.
        message = f"cannot reach the last known leader {leader}"
    reason = f"{at} is reachable, but {message}"
    unreachable = _unreachable(managers, failures)
    if unreachable:
        reason += (
            f"; {len(unreachable)} of {len(managers)} managers are unreachable "
            f"({', '.join(unreachable)})"
        )
    if 2 * len(unreachable) >= len(managers):
        reason += ": a majority is required"
    return at, reason


def _unreachable(managers: Sequence[str], failures: Mapping[str, CallError]) -> list[str]:
    """Return the managers that last failed with a transport error."""
    return [
        address
        for address in managers
        if address in failures and failures[address].details.get(FAILED_ADDRESS) == address
    ]
