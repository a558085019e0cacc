"""The standard gRPC services: health checking and reflection.

Only these services need protobuf objects, which take as long to import as Python takes to start.
Most servers never receive such a call, so the import is deferred until the first one.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from skep.rpc.errors import grpc

_PREFIXES = ("/grpc.health.v1.", "/grpc.reflection.v1alpha.")


class StandardServices(grpc.GenericRpcHandler):
    """Serves health checks, and reflection for the services in `reflected`, if any.

    `wrap_handler` adds authorization to a method's handler.
    """

    def __init__(self, reflected: tuple[str, ...], wrap_handler: Callable[[str, Any], Any]) -> None:
        self._reflected = reflected
        self._wrap_handler = wrap_handler
        self._handlers: list[grpc.GenericRpcHandler] | None = None

    def service(self, handler_call_details: Any) -> Any:
        """Return the handler for a method, or None if it belongs to another service."""
        method: str = handler_call_details.method
        if not method.startswith(_PREFIXES):
            return None
        if self._handlers is None:
            self._handlers = _load(self._reflected)
        candidates = (handler.service(handler_call_details) for handler in self._handlers)
        handler = next((handler for handler in candidates if handler is not None), None)
        return handler and self._wrap_handler(method.removeprefix("/"), handler)


class _Registry:
    """A stub server that collects the handlers registered by generated code."""

    def __init__(self) -> None:
        self.handlers: list[grpc.GenericRpcHandler] = []

    def add_generic_rpc_handlers(self, handlers: tuple[grpc.GenericRpcHandler, ...]) -> None:
        self.handlers.extend(handlers)

    def add_registered_method_handlers(self, service: str, handlers: Any) -> None:
        """Ignore the duplicate registration meant for servers that look up handlers by name."""


def _load(reflected: tuple[str, ...]) -> list[grpc.GenericRpcHandler]:
    from grpc_health.v1 import health, health_pb2_grpc

    registry: Any = _Registry()
    # The servicer reports SERVING by default.
    health_pb2_grpc.add_HealthServicer_to_server(health.aio.HealthServicer(), registry)
    if reflected:
        _add_reflection((*reflected, health.SERVICE_NAME), registry)
    handlers: list[grpc.GenericRpcHandler] = registry.handlers
    return handlers


def _add_reflection(services: tuple[str, ...], registry: Any) -> None:
    from grpc_health.v1 import health_pb2
    from grpc_reflection.v1alpha import reflection, reflection_pb2, reflection_pb2_grpc

    from skep.api import descriptors

    pool = descriptors.pool()
    for standard in (health_pb2, reflection_pb2):
        pool.AddSerializedFile(standard.DESCRIPTOR.serialized_pb)
    names = (*services, reflection.SERVICE_NAME)
    add: Any = reflection_pb2_grpc.add_ServerReflectionServicer_to_server
    add(reflection.aio.ReflectionServicer(names, pool), registry)
