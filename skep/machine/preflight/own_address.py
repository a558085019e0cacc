"""Tries the address that `skep init` prints for other machines."""

from __future__ import annotations

from skep.client.adapters.join import fetch_join_credentials
from skep.discovery.layout import PORTS
from skep.domain.messages.joining import parse_token
from skep.errors import ErrorKind, OperationError, Rejected
from skep.runtime import hostnet
from skep.runtime.routes import is_local_address


def is_translated(address: str) -> bool:
    """Return whether packets to one of this machine's advertised addresses leave the machine."""
    # With ip_nonlocal_bind, a socket can be bound to any address.
    return not is_local_address(address) or (
        ":" not in address and hostnet.find_interface(address) != "lo"
    )


def try_join_address(token: str, address: str) -> str:
    """Connect to the running manager as a joining machine would, and return a warning or "".

    Raises:
        OperationError: The address is on this machine, and does not work.
    """
    try:
        fetch_join_credentials(parse_token(token), address, PORTS.control)
    except (OSError, Rejected) as error:
        reason = getattr(error, "strerror", None) or error
        problem = (
            f"this machine cannot reach its own manager at {address} on TCP port {PORTS.control} "
            f"({reason})"
        )
        if is_translated(address):
            return (
                f"{problem}. Many routers do not translate connections from the inside, so other "
                f"machines may still be able to join; if not, forward the port to this machine"
            )
        raise OperationError(
            f"the cluster is running, but {problem}, so no machine can join; allow the port in "
            "the firewall, and run 'skep init' again",
            ErrorKind.UNREACHABLE,
        ) from None
    return ""
