"""A client of this manager's own API, without a connection: each call is authorized as one that its
user makes from outside."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace

from skep import client
from skep.client import Cluster
from skep.domain.identity import Caller, current_caller
from skep.errors import CallError, Code, Rejected, Retryable
from skep.manager.dockerapi.channel import OwnChannel
from skep.rpc.errors import as_call_error
from skep.runtime.env import Channel, Env, Listener, Service, Stream

# The client wants an address. Whichever it is, the calls are made here.
HERE = "this manager"


@contextmanager
def calling_as(caller: Caller) -> Iterator[None]:
    """Make the calls within as `caller`."""
    before = current_caller.set(caller)
    try:
        yield
    finally:
        current_caller.reset(before)


def connect(env: Env, service: Service, caller: Caller, address: str = HERE) -> Cluster:
    """A client whose calls are `caller`'s."""
    here = replace(env, transport=_OwnTransport(env, service, caller))
    return client.connect([address], env=here)


@dataclass(frozen=True)
class _OwnTransport:
    env: Env
    service: Service
    caller: Caller

    async def listen(self, address: str, service: Service) -> Listener:
        raise OSError("this is for calls alone")

    def channel(self, address: str) -> Channel:
        return _CallerChannel(self.env, OwnChannel(self.env, self.service), self.caller)


@dataclass(frozen=True)
class _CallerChannel:
    env: Env
    own: OwnChannel
    caller: Caller

    async def call(self, method: str, request: bytes, *, deadline_s: float) -> bytes:
        with calling_as(self.caller):
            try:
                answer = await self.env.clock.within(deadline_s, self.own.answer(method, request))
            except TimeoutError:
                raise CallError(Code.DEADLINE_EXCEEDED, f"no answer to {method}") from None
            except (Rejected, Retryable) as error:
                raise as_call_error(error) from None
        # Thousands of tasks take long to encode, and as long to decode: heartbeats go between.
        await self.env.clock.sleep(0)
        # The call has taken effect, so it must not fail now.
        with calling_as(self.caller), suppress(CallError):
            await self.own.meter.wait()
        return answer

    async def open(self, method: str, *, deadline_s: float) -> Stream:
        with calling_as(self.caller):
            return self.own.open(method)

    async def close(self) -> None:
        """There is no connection."""
