"""Calls to the managers: retries, failover, and errors that say whether the call may be done.

A write carries one request id through all its attempts. The cluster keeps the answer to each
request, so repeating a call whose answer was lost does nothing twice.

Managers are replaced while a program runs, so a caller refreshes their addresses now and then. It
also keeps those that it was given: from where the program runs, no others may be reachable.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from typing import TypeVar

from skep.api import codec
from skep.client.env import ClientEnv
from skep.client.errors import (
    ClientError,
    InvalidArgument,
    OutcomeUnknown,
    PermissionDenied,
    ServerError,
    Unavailable,
    from_call,
)
from skep.domain import wire_text
from skep.domain.base import Struct
from skep.domain.messages.control import (
    GetClusterRequest,
    GetClusterResponse,
    GetRequest,
    RemoveRequest,
    RemoveResponse,
)
from skep.errors import NEEDS_IDENTITY, CallError, Code, Rejected
from skep.runtime.backoff import backoff_delay
from skep.runtime.env import Stream

SERVICE = "skep.v1.Control"

# A manager that hangs must not use up the whole deadline. A healthy one answers within
# milliseconds, within a second or two during an election, and within 2.5 s if it asks registries.
ATTEMPT_LIMIT_S = 4.0
FIRST_DELAY_S = 0.05
DELAY_LIMIT_S = 1.0
# Short commands never refresh addresses; replacing all managers takes longer than this.
REFRESH_PERIOD_S = 60.0
REFRESH_DEADLINE_S = 1.0

_NOTHING_DONE = frozenset({Code.UNAVAILABLE, Code.RESOURCE_EXHAUSTED})
_PERHAPS_DONE = frozenset({Code.UNKNOWN, Code.DEADLINE_EXCEEDED})

R = TypeVar("R", bound=Struct)


class Caller:
    """Calls the managers at `addresses`; stays with one for as long as it answers."""

    def __init__(
        self,
        addresses: Sequence[str],
        env: ClientEnv,
        deadline_s: float,
    ) -> None:
        if not addresses:
            raise ValueError("connect needs the address of at least one manager")
        self.clock = env.clock
        self.ids = env.ids
        self.tasks = env.tasks
        self.deadline_s = deadline_s
        self.addresses = tuple(addresses)
        self._given = self.addresses
        self._env = env
        self._channels = {each: env.transport.channel(each) for each in addresses}
        self._index = 0
        self._refreshed_at: float | None = None

    async def close(self) -> None:
        """Close the connections."""
        for channel in self._channels.values():
            await channel.close()

    async def call(
        self,
        method: str,
        request: Struct,
        answer: type[R],
        *,
        deadline_s: float | None = None,
        service: str = SERVICE,
    ) -> R:
        """The answer. `deadline_s` bounds all attempts together. Raises ClientError."""
        data = _encoded(request)
        attempts = _Attempts(self, deadline_s)
        while True:
            limit_s = await attempts.next()
            address = self.current
            try:
                channel = self._channels[address]
                got = await channel.call(f"{service}/{method}", data, deadline_s=limit_s)
                found = codec.decode(answer, got)
                await self.refresh_addresses()
                return found
            except CallError as error:
                attempts.failed(address, error)
            except Rejected as error:
                raise ServerError(f"the answer to {method} can't be read: {error}") from None

    async def open(self, method: str, request: Struct, *, service: str = SERVICE) -> Stream:
        """A stream on which the request has been sent. Raises ClientError."""
        data = _encoded(request)
        attempts = _Attempts(self, None)
        while True:
            limit_s = await attempts.next()
            address = self.current
            try:
                channel = self._channels[address]
                stream = await channel.open(f"{service}/{method}", deadline_s=limit_s)
                await stream.send(data)
                return stream
            except CallError as error:
                attempts.failed(address, error)

    def use_next_manager(self) -> None:
        """Send the next attempt to another manager."""
        self._index = (self._index + 1) % len(self.addresses)

    async def refresh_addresses(self) -> None:
        """Ask the current manager for the addresses of all, if it is time. Never fails."""
        now = self.clock.now()
        if self._refreshed_at is None:
            # A client may be made before there is a loop, and so a clock.
            self._refreshed_at = now
        if now - self._refreshed_at < REFRESH_PERIOD_S:
            return
        self._refreshed_at = now
        request = codec.encode(GetClusterRequest(is_stale=True))
        with contextlib.suppress(CallError, Rejected):
            channel, method = self._channels[self.current], f"{SERVICE}/GetCluster"
            answer = await channel.call(method, request, deadline_s=REFRESH_DEADLINE_S)
            self._use(codec.decode(GetClusterResponse, answer).managers)

    def _use(self, managers: Sequence[str]) -> None:
        """Take over new addresses. Channels to removed managers stay open, since calls may be under
        way on them."""
        current = self.current
        for address in managers:
            if address not in self._channels:
                self._channels[address] = self._env.transport.channel(address)
        # The current one may have just been removed, and still answer.
        self.addresses = tuple(dict.fromkeys((*self._given, *managers, current)))
        self._index = self.addresses.index(current)

    @property
    def current(self) -> str:
        """The address of the manager that gets the next attempt."""
        return self.addresses[self._index]


class Part:
    """A part of the client: the calls for one kind of object."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller

    async def _get(self, method: str, ref: str, kind: type[R], *, is_stale: bool) -> R:
        return await self._caller.call(method, GetRequest(ref=ref, is_stale=is_stale), kind)

    async def _remove(self, method: str, ref: str, *, service: str = SERVICE) -> RemoveResponse:
        request = RemoveRequest(request_id=self._caller.ids.new_id(), ref=ref)
        return await self._caller.call(method, request, RemoveResponse, service=service)


class _Attempts:
    """The attempts of one call: one at each manager without delay, then with growing delays."""

    def __init__(self, caller: Caller, deadline_s: float | None) -> None:
        self._caller = caller
        self._budget_s = caller.deadline_s if deadline_s is None else deadline_s
        self._ends = caller.clock.now() + self._budget_s
        self._failures = 0
        self._last: CallError | None = None
        self._by_address: dict[str, CallError] = {}
        self._is_perhaps_done = False

    async def next(self) -> float:
        """Wait until the next attempt is due; returns its time limit in seconds. Raises ClientError
        when time is up."""
        managers = len(self._caller.addresses)
        if self._failures >= managers:
            delay_s = backoff_delay(self._failures // managers - 1, FIRST_DELAY_S, DELAY_LIMIT_S)
            if self._last and self._last.code is Code.RESOURCE_EXHAUSTED:
                delay_s = DELAY_LIMIT_S
            left_s = self._ends - self._caller.clock.now()
            await self._caller.clock.sleep(max(0.0, min(delay_s, left_s)))
        left_s = self._ends - self._caller.clock.now()
        if left_s <= 0:
            raise self._timed_out()
        return min(left_s, ATTEMPT_LIMIT_S)

    def failed(self, address: str, error: CallError) -> None:
        """Record a failure that another attempt may mend, else raise it as ClientError."""
        if error.code not in _NOTHING_DONE and error.code not in _PERHAPS_DONE:
            raise from_call(error)
        self._failures += 1
        self._last = self._by_address[address] = error
        if self._is_identity_missing():
            raise PermissionDenied(error.message)
        self._is_perhaps_done |= error.code in _PERHAPS_DONE
        if error.code is not Code.RESOURCE_EXHAUSTED:
            self._caller.use_next_manager()

    def _is_identity_missing(self) -> bool:
        """Whether all managers ask for one, which time won't change. They are asked twice: a
        connection that breaks looks the same."""
        managers = self._caller.addresses
        found = (self._by_address.get(each) for each in managers)
        return self._failures >= 2 * len(managers) and all(
            error is not None and NEEDS_IDENTITY in error.details for error in found
        )

    def _timed_out(self) -> ClientError:
        managers = self._caller.addresses
        where = ", ".join(managers)
        answered, reason = reason_of(managers, self._by_address)
        why = reason or (f"last: {self._last.message}" if self._last else "")
        if self._is_perhaps_done:
            problem = f"no manager at {where} said within {self._budget_s:g} s whether it was done"
            return OutcomeUnknown(f"{problem} ({why})" if why else problem)
        details = dict(self._last.details) if self._last else {}
        if answered:
            unreachable = ",".join(_unreachable(managers, self._by_address))
            return Unavailable(reason, details | {"answered": answered, "unreachable": unreachable})
        problem = f"no manager at {where} took the call within {self._budget_s:g} s"
        return Unavailable(f"{problem} ({why})" if why else problem, details)


def _encoded(request: Struct) -> bytes:
    try:
        return codec.encode(request)
    except Rejected as error:
        problem = f"the request can't be sent: {error}"
        raise InvalidArgument(problem, {"field": error.field}) from None


def reason_of(managers: Sequence[str], failures: Mapping[str, CallError]) -> tuple[str, str]:
    """A manager that answers, and the reason why it can't take the call; ("", "") if none answers.
    `failures` are the last ones by address. A manager's own error says more than a refused
    connection, whichever of the two came last."""
    answered = {
        at: e for at, e in failures.items() if not wire_text.is_transport_error(e.message, at)
    }
    if not answered:
        return "", ""
    at, error = next(reversed(answered.items()))
    message = error.message.removesuffix(wire_text.TRY_AGAIN)
    for other in managers:
        if wire_text.is_transport_error(error.message, other):
            # The manager forwarded the call. The network's error doesn't help the reader.
            message = f"can't reach {other}, which led"
    reason = f"{at} answers, but {message}"
    silent = _unreachable(managers, failures)
    if silent:
        reason += (
            f"; {len(silent)} of {len(managers)} managers can't be reached ({', '.join(silent)})"
        )
    if 2 * len(silent) >= len(managers):
        reason += ": a majority is needed"
    return at, reason


def _unreachable(managers: Sequence[str], failures: Mapping[str, CallError]) -> list[str]:
    """Return the managers for which the last failure was a transport error."""
    return [
        address
        for address in managers
        if address in failures and wire_text.is_transport_error(failures[address].message, address)
    ]
