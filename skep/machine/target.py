"""The manager that a machine joins through."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Iterator
from typing import NamedTuple

from skep.discovery import layout
from skep.domain.address import find_subnet, format_address
from skep.domain.host_networks import SPARE_RANGES
from skep.domain.messages.joining import JoinToken
from skep.errors import ErrorKind, OperationError
from skep.manager.orchestration.allocator.core.networks import INGRESS_SUBNET
from skep.runtime.routes import find_source_address


class JoinTarget(NamedTuple):
    """The arguments of `skep join`: the join token and a manager's host and port."""

    token: JoinToken
    host: str
    port: int


@contextlib.contextmanager
def connecting(target: JoinTarget) -> Iterator[None]:
    """Convert a failure to connect to the manager into an OperationError with advice."""
    try:
        yield
    except OSError as error:
        hint = "check that this is a manager's address and that its firewall allows this machine"
        if target.port != layout.PORTS.control:
            hint = f"managers usually listen on port {layout.PORTS.control}"
        elif not isinstance(error, ConnectionRefusedError) and (own := _find_suspect(target.host)):
            hint += (
                f". If this machine's address, {own}, is in the cluster's ingress network, run "
                "'skep cluster update --ingress-subnet auto' on a manager"
            )
        raise OperationError(
            f"cannot connect to a manager at {format_address((target.host, target.port))}: "
            f"{error.strerror or error}; {hint}",
            ErrorKind.UNREACHABLE,
        ) from None


def _find_suspect(manager: str) -> str:
    """Return this machine's address if an ingress network commonly contains it, or else "".

    A manager's responses to such an address would never leave its machine.
    """
    with contextlib.suppress(OSError):
        own = find_source_address(manager)
        ranges = (INGRESS_SUBNET, *itertools.chain(*SPARE_RANGES))
        if ":" not in own and find_subnet(own, ranges):
            return own
    return ""
