"""Joins a cluster using a join token and a manager's address.

A token pins the cluster's root certificate, but gRPC does not support pinning. The first connection
therefore only fetches the manager's certificate chain, without verifying it. The second connection
trusts only the root that matches the token, which prevents impersonation.
"""

from __future__ import annotations

import socket
import ssl
import time
from collections.abc import Sequence
from typing import TypeVar, cast

from skep.api import codec
from skep.domain.address import format_address
from skep.domain.base import Struct
from skep.domain.identity import Role
from skep.domain.messages.joining import JoinRequest, JoinResponse, JoinToken
from skep.errors import CallError, Code, Rejected
from skep.identity import certificates
from skep.identity.adapters.credentials import Credentials, FixedCredentials, TlsMaterial
from skep.rpc.transport import GrpcTransport
from skep.runtime.env import LoopClock

SERVICE = "skep.v1.Identity"
CONNECT_DEADLINE_S = 5.0
CALL_DEADLINE_S = 10.0
RETRY_DELAY_S = 0.1

R = TypeVar("R", bound=Struct)


def fetch_certificate_chain(host: str, port: int) -> tuple[bytes, ...]:
    """Return the manager's certificate chain in DER format, without verifying it.

    Raises:
        OSError: The connection failed, or the port does not serve the control API.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    # In TLS 1.3, the server sends its certificates before it verifies the client's.
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.set_alpn_protocols(["h2"])
    raw_socket = socket.create_connection((host, port), CONNECT_DEADLINE_S)
    with raw_socket, context.wrap_socket(raw_socket) as tls_socket:
        # Other ports on managers and nodes also present cluster certificates.
        if tls_socket.selected_alpn_protocol() != "h2":
            raise ConnectionError("this port does not serve the control API")
        if hasattr(tls_socket, "get_unverified_chain"):
            return tuple(tls_socket.get_unverified_chain())
        # Before Python 3.13, only the private SSL object has this method. 2 selects DER.
        chain = tls_socket._sslobj.get_unverified_chain()  # type: ignore[attr-defined]
        return tuple(cast("bytes", certificate.public_bytes(2)) for certificate in chain)


async def join(token: JoinToken, host: str, port: int, request: JoinRequest) -> JoinResponse:
    """Join the cluster through the given manager. This is safe to retry.

    Raises:
        CallError: The manager rejected the request or is unavailable.
        OSError: The connection failed.
        Rejected: The manager belongs to a different cluster, or the token has expired.
    """
    credentials = fetch_join_credentials(token, host, port)
    return await call((format_address((host, port)),), credentials, "Join", request, JoinResponse)


def fetch_join_credentials(token: JoinToken, host: str, port: int) -> FixedCredentials:
    """Return the credentials with which a token's holder calls a manager.

    Raises:
        OSError: The connection failed.
        Rejected: The manager belongs to a different cluster, or the token has expired.
    """
    key = certificates.key_from_secret(token.secret)
    chain = fetch_certificate_chain(host, port)
    root, token_certificate = certificates.find_join_certificates(
        chain, root=token.root, public=certificates.public_key(key)
    )
    if certificates.read_expires_at_ns(token_certificate) <= time.time_ns():
        is_manager = certificates.read_caller(token_certificate).identity.role is Role.JOIN_MANAGER
        raise Rejected(
            f"join token has expired; run 'skep join-token {'manager' if is_manager else 'worker'}'"
            " on a manager to get a new one, or check this machine's clock"
        )
    return FixedCredentials(TlsMaterial(key, token_certificate, root))


async def call(
    managers: Sequence[str],
    credentials: Credentials | FixedCredentials,
    method: str,
    request: Struct,
    response_type: type[R],
) -> R:
    """Call an idempotent `skep.v1.Identity` method, retrying until the cluster has a leader.

    Raises:
        CallError: The request was rejected, or no manager served it before the deadline.
    """
    transport, clock = GrpcTransport((), credentials), LoopClock()
    deadline = time.monotonic() + CALL_DEADLINE_S
    last_error = CallError(Code.UNAVAILABLE, "no manager addresses are known")
    while managers:
        for address in managers:
            channel = transport.channel(address)
            try:
                data = await channel.call(
                    f"{SERVICE}/{method}", codec.encode(request), deadline_s=CALL_DEADLINE_S
                )
                return codec.decode(response_type, data)
            except CallError as error:
                if error.code not in (Code.UNAVAILABLE, Code.UNKNOWN, Code.DEADLINE_EXCEEDED):
                    raise
                last_error = error
            finally:
                await channel.close()
        if time.monotonic() > deadline:
            break
        await clock.sleep(RETRY_DELAY_S)
    raise last_error
