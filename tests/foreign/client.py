"""Runs a scenario using only gRPC and the code that protoc generates from proto/.

    client.py SCENARIO

`tests.foreign.scenario` describes the file format. Each unary call is made twice: directly, and
multiplexed on a `StreamCalls` stream.
"""

from __future__ import annotations

import base64
import functools
import importlib
import json
import queue
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc
from google.protobuf import json_format, message_factory

DEADLINE_S = 60.0
POLL_S = 0.1

scenario = json.loads(Path(sys.argv[1]).read_text())
known: dict[str, str] = scenario["known"]


class CallError(Exception):
    """A call was rejected. The message is the name of the gRPC status code."""


@functools.cache
def channel(user: str) -> grpc.Channel:
    """Connect as the admin, or as a user with a certificate from an earlier response."""
    directory = Path(scenario["identity"])
    key, certificate = (directory / "key.pem").read_bytes(), (directory / "cert.pem").read_bytes()
    if user:
        key, certificate = (base64.b64decode(known[f"{user}_{part}"]) for part in ("key", "cert"))
    return grpc.secure_channel(
        scenario["address"],
        grpc.ssl_channel_credentials((directory / "ca.pem").read_bytes(), key, certificate),
        [("grpc.ssl_target_name_override", f"manager.{scenario['cluster_id']}")],
    )


def get_method(name: str) -> Any:
    """Return the descriptor of a method, such as "Control/GetNode"."""
    service, _, method = name.partition("/")
    module = importlib.import_module(f"skep.v1.{scenario['files'][service]}_pb2")
    return module.DESCRIPTOR.services_by_name[service].methods_by_name[method]


def encode(kind: Any, content: Any) -> bytes:
    """Serialize a message from its JSON form."""
    message = message_factory.GetMessageClass(kind)()
    return bytes(json_format.ParseDict(content, message).SerializeToString())


def decode(kind: Any, data: bytes) -> Any:
    """Parse a message into its JSON form."""
    message = message_factory.GetMessageClass(kind).FromString(data)
    return json_format.MessageToDict(message, preserving_proto_field_name=True)


def call(user: str, name: str, requests: list[Any]) -> Iterator[Any]:
    """Make a call and yield its responses. Raises CallError."""
    method = get_method(name)
    sides = (method.client_streaming, method.server_streaming)
    kind = "_".join("stream" if is_stream else "unary" for is_stream in sides)
    stub = getattr(channel(user), kind)(
        f"/skep.v1.{name}",
        request_serializer=functools.partial(encode, method.input_type),
        response_deserializer=functools.partial(decode, method.output_type),
    )
    sent: queue.SimpleQueue[Any] = queue.SimpleQueue()
    for request in requests:
        sent.put(request)
    try:
        # Keep a request stream open until the responses have arrived.
        payload = iter(sent.get, None) if method.client_streaming else sent.get()
        responses = stub(payload, timeout=DEADLINE_S)
        yield from responses if method.server_streaming else [responses]
    except grpc.RpcError as error:
        raise CallError(error.code().name) from None
    finally:
        sent.put(None)


def call_on_stream(user: str, name: str, requests: list[Any]) -> Iterator[Any]:
    """Make a unary call through the multiplexed `StreamCalls` stream."""
    method = get_method(name)
    data = base64.b64encode(encode(method.input_type, requests[0])).decode()
    batch = {"calls": [{"id": 1, "method": f"skep.v1.{name}", "data": data}]}
    (response,) = next(call(user, "Control/StreamCalls", [batch]))["responses"]
    if "failure" in response:
        raise CallError(response["failure"]["code"])
    yield decode(method.output_type, base64.b64decode(response.get("data", "")))


def substitute(content: Any) -> Any:
    """Replace each "$name" with a value saved from an earlier response."""
    if isinstance(content, dict):
        return {key: substitute(value) for key, value in content.items()}
    if isinstance(content, list):
        return [substitute(value) for value in content]
    return known[content[1:]] if str(content).startswith("$") else content


def contains(actual: Any, expected: Any) -> bool:
    """Return whether a response contains the expected values. Lists may have extra elements."""
    if isinstance(expected, dict):
        return all(
            key in actual and contains(actual[key], value) for key, value in expected.items()
        )
    if isinstance(expected, list):
        return all(any(contains(item, value) for item in actual) for value in expected)
    return bool(actual == expected)


def value_at(path: str, response: Any) -> str:
    """Return the value at a path such as "tasks.0.id". Raises LookupError if it is missing."""
    for part in path.split("."):
        response = response[int(part) if part.isdigit() else part]
    return str(response)


def run_step(invoke: Any, step: dict[str, Any]) -> str:
    """Make a step's call once, and return a description of the mismatch, or "" on success."""
    expected = substitute(step["answers"])
    last = None
    try:
        for last in invoke(step["user"], step["call"], substitute(step["requests"])):
            if expected and contains(last, expected[0]):
                known.update({name: value_at(path, last) for name, path in step["keep"].items()})
                del expected[0]
            if not expected:
                break
    except CallError as error:
        return "" if str(error) == step["fails"] else f"failed with {error}"
    except LookupError as error:
        return f"response {last} is missing {error}"
    return f"unexpected response: {last}" if expected or step["fails"] else ""


for step in scenario["steps"]:
    method = get_method(step["call"])
    is_single = not method.client_streaming and not method.server_streaming
    for invoke in (call, call_on_stream) if is_single else (call,):
        deadline = time.monotonic() + DEADLINE_S
        while problem := run_step(invoke, step):
            if time.monotonic() > deadline:
                sys.exit(f"{step}: {invoke.__name__} {problem}")
            time.sleep(POLL_S)
