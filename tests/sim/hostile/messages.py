"""Generates random messages from their types, so that new calls and fields are covered by
default.
"""

from __future__ import annotations

import enum
import typing
from collections.abc import Callable, Mapping, Sequence
from random import Random
from typing import Any, NamedTuple, TypeVar

from skep.api import codec
from skep.api.methods import METHODS, Streamed
from skep.domain.base import Struct
from skep.domain.confidential import list_fields
from skep.domain.identity import FORWARDED
from skep.errors import CallError, StreamBroken
from skep.runtime.env import Channel, Env, Stream

S = TypeVar("S", bound=Struct)

CANARY = "../canary"
MALFORMED_TEXTS = (
    *("", CANARY, "/canary", "-canary", "can ary\n", "can\x00ary", "{{canary", "*", "é" * 3000),
    *("sha256:../canary", f"sha256:{'A' * 64}", "10.0.0.256", "fe80::1%canary", "10.0.0.1\n"),
)
NUMBERS = (0, 1, 1, 2, 3, 10, -1, 65536, 2**31, 2**63 - 1, -(2**63))
FLOATS = (0.0, 0.5, -1.0, 1e308, float("inf"), float("nan"))
DEPTH_LIMIT = 5
CALL_DEADLINE_S = 3.0
# Long enough for a stream's first message to be handled.
STREAM_OPEN_S = 0.2
RESPONSES_LIMIT = 8

Source = Callable[[], Any]


class Outcome(NamedTuple):
    """What a caller has received. `code` is "OK", or the name of the error code."""

    code: str
    responses: list[bytes]
    error: str = ""


class MessageSource:
    """Generates random messages.

    A field's value comes from `sources`, looked up by field name and then by type, or is generated.
    With probability `malformed_rate`, a string is malformed instead.
    """

    def __init__(
        self, rng: Random, sources: Mapping[str | type, Source], malformed_rate: float
    ) -> None:
        self._rng = rng
        self._sources = sources
        self._malformed_rate = malformed_rate

    def draw(self, kind: type[S], depth: int = 0, **given: Any) -> S:
        """Return a message with the `given` fields, all required fields, and some optional
        fields.
        """
        fields = list_fields(kind)
        # Stream frames have only optional fields, and one of them must be set.
        chosen = self._rng.choice(fields).name if fields and not given else ""
        for field in fields:
            is_wanted = depth < DEPTH_LIMIT and (field.name == chosen or self._rng.random() < 0.25)
            if field.name not in given and (field.required or is_wanted):
                given[field.name] = self.draw_value(field.type, field.name, depth + 1)
        return kind(**given)

    def draw_minimal(self, kind: type[S]) -> S:
        """Return a message with only its required fields."""
        return self.draw(kind, DEPTH_LIMIT)

    def draw_value(self, annotation: Any, name: str, depth: int = DEPTH_LIMIT - 2) -> Any:
        """Return a value for a field with this type and name, at this depth in a message."""
        rng, kind = self._rng, codec.unwrap_type(annotation)
        if kind is str and rng.random() < self._malformed_rate:
            return rng.choice(MALFORMED_TEXTS)
        if kind in (str, int) and name in self._sources:
            return self._sources[name]()
        if kind in self._sources:
            return self._sources[kind]()
        if typing.get_origin(kind) is tuple:
            parts = typing.get_args(kind)
            parts = parts[:1] * rng.randint(1, 3) if parts[-1] is ... else parts
            return tuple(self.draw_value(part, name, depth) for part in parts)
        if issubclass(kind, Struct):
            return self.draw(kind, depth)
        if issubclass(kind, enum.Enum):
            return rng.choice(tuple(kind))
        values: Any = {bool: (False, True), int: NUMBERS, float: FLOATS, bytes: (b"", b"canary")}
        return rng.choice(values[kind])


async def send(env: Env, channel: Channel, method: str, *frames: bytes) -> Outcome:
    """Make a call, or briefly open a stream. A unary call sends only the first frame."""
    responses: list[bytes] = []
    try:
        if METHODS[method.removeprefix(FORWARDED)].streamed is Streamed.NONE:
            responses.append(await channel.call(method, frames[0], deadline_s=CALL_DEADLINE_S))
        else:
            stream = await channel.open(method, deadline_s=CALL_DEADLINE_S)
            try:
                await _exchange(env, stream, frames, responses)
            finally:
                await stream.close()
    except CallError as error:
        return Outcome(error.code.name, responses, f"{error.message} {error.details}")
    except (StreamBroken, TimeoutError):
        return Outcome("OK" if responses else "UNKNOWN", responses)
    return Outcome("OK", responses)


async def _exchange(
    env: Env, stream: Stream, frames: Sequence[bytes], responses: list[bytes]
) -> None:
    for frame in frames:
        await env.clock.within(CALL_DEADLINE_S, stream.send(frame))
    while len(responses) < RESPONSES_LIMIT:
        if (response := await env.clock.within(STREAM_OPEN_S, stream.receive())) is None:
            return
        responses.append(response)
