"""The errors that a netproxy reports about its data plane."""

from __future__ import annotations

import enum

from skep.domain.base import Struct


class ErrorScope(enum.Enum):
    """What a netproxy error affects."""

    NODE = "node"
    """No specific service."""
    SERVICE = "service"
    PUBLISHED_PORTS = "published_ports"
    """All published ports of the node."""
    INGRESS_NETWORK = "ingress_network"
    """All published ports, because the node is not attached to the ingress network."""
    ROUTER = "router"
    """All routes, because the node's ingress router may still send requests to removed tasks."""


class NetproxyError(Struct, frozen=True, kw_only=True):
    """A part of the desired state that a netproxy could not apply."""

    message: str
    scope: ErrorScope = ErrorScope.NODE
    service_name: str = ""
    """The affected service, if the scope is SERVICE."""
    port: int = 0
    """The affected published port, or 0 if the error is not about a specific port."""
    is_port_held: bool = False
    """Whether another process on the node uses the port, or it is reserved for such a process."""

    @property
    def affects_all_ports(self) -> bool:
        """Whether the error affects every service that publishes a port on the node."""
        return self.scope in (ErrorScope.PUBLISHED_PORTS, ErrorScope.INGRESS_NETWORK)

    def __str__(self) -> str:
        subject = "published ports" if self.affects_all_ports else self.service_name
        return f"{subject}: {self.message}" if subject else self.message


def node_error(message: str) -> NetproxyError:
    """Return an error that affects no specific service."""
    return NetproxyError(message=message)


def all_ports_error(message: str) -> NetproxyError:
    """Return an error that affects all published ports of the node."""
    return NetproxyError(message=message, scope=ErrorScope.PUBLISHED_PORTS)


def ingress_network_error(message: str) -> NetproxyError:
    """Return an error that keeps the node off the ingress network."""
    return NetproxyError(message=message, scope=ErrorScope.INGRESS_NETWORK)


def service_error(service_name: str, message: str, port: int = 0) -> NetproxyError:
    """Return an error that affects one service, and optionally only one of its ports."""
    scope = ErrorScope.SERVICE
    return NetproxyError(message=message, scope=scope, service_name=service_name, port=port)


def port_error(
    service_name: str, port: int, reason: str, *, is_held: bool = False
) -> NetproxyError:
    """Return the error for a published port that cannot be opened."""
    return NetproxyError(
        message=f"port {port}: {reason}",
        scope=ErrorScope.SERVICE,
        service_name=service_name,
        port=port,
        is_port_held=is_held,
    )
