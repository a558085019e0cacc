"""ACME (RFC 8555) client that orders certificates using HTTP-01 challenges, or through lego.

The acme library is blocking, so each call runs in a thread with a separate connection. The library
is imported when the first certificate is ordered.
"""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import importlib
import json
import socket
import tempfile
import time
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from skep import __version__
from skep.domain.address import Address, format_address
from skep.domain.download_limits import LimitExceeded
from skep.domain.rows.domains import IngressDomain
from skep.errors import Retryable
from skep.manager.cluster.certificates.actor import Challenge
from skep.manager.cluster.certificates.adapters import lego
from skep.manager.cluster.certificates.core.plan import Certificate, Settings
from skep.rpc.boundedhttp import BoundedHttp, Route

if TYPE_CHECKING:
    from acme.client import ClientNetwork, ClientV2
    from acme.messages import OrderResource

REQUEST_TIMEOUT_S = 30
# The library makes two attempts for each of these retries.
NONCE_RETRIES = 4
ORDER_TIMEOUT_S = 90
CHALLENGE_PATH = "/.well-known/acme-challenge/"
CHALLENGE_LIMIT_BYTES = 1024
PROBE_INTERVAL_S = 0.5
PROBE_TIMEOUT_S = 3.0


class AcmeAuthority:
    """ACME implementation of `skep.manager.cluster.certificates.actor.CertificateAuthority`."""

    async def register(self, settings: Settings, account: bytes | None) -> bytes:
        return await asyncio.to_thread(_register, settings, account)

    async def start_order(self, settings: Settings, account: bytes, host: str) -> Challenge:
        return await asyncio.to_thread(_start_order, settings, account, host)

    async def complete_order(
        self, settings: Settings, account: bytes, order: Challenge
    ) -> Certificate:
        return await asyncio.to_thread(_complete_order, settings, account, order)

    async def order_domain(
        self, settings: Settings, account: bytes, domain: IngressDomain
    ) -> Certificate:
        key, request = await asyncio.to_thread(_create_request, domain.id, f"*.{domain.id}")
        chain = await lego.obtain_chain(settings, _export_key(account), domain, request)
        _check_issued(chain, request)
        return await self.check(settings, account, chain, key)

    async def check(self, settings: Settings, account: bytes, chain: str, key: str) -> Certificate:
        return await asyncio.to_thread(_check, settings, account, chain, key)

    async def wait_until_served(
        self, routers: tuple[Address, ...], order: Challenge, timeout_s: float
    ) -> None:
        await _wait_until_served(routers, order, timeout_s)

    async def diagnose_host(self, host: str, order: Challenge) -> str:
        return await _diagnose_host(host, order)


@contextlib.contextmanager
def _client(settings: Settings, account: bytes | None) -> Iterator[ClientV2]:
    """Yield an ACME client, converting its errors to user-facing Retryable errors."""
    import requests
    from acme import client, errors, messages
    from cryptography.hazmat.primitives.asymmetric import ec
    from josepy.jwa import ES256
    from josepy.jwk import JWK, JWKEC

    # Typed as Any because it is an arbitrary JSON document.
    saved: Any = json.loads(account) if account else {}
    if account:
        key = JWK.from_json(saved["key"])
        registration = messages.RegistrationResource(uri=saved["uri"], body=messages.Registration())
    else:
        key = JWKEC(key=ec.generate_private_key(ec.SECP256R1()))
        registration = None
    with tempfile.NamedTemporaryFile("w", suffix=".pem") as root:
        root.write(settings.root)
        root.flush()
        network = _with_nonce_retries(client.ClientNetwork)(
            key,
            account=registration,
            alg=ES256,
            verify_ssl=root.name if settings.root else True,  # type: ignore[arg-type]
            user_agent=f"skep/{__version__}",
            timeout=REQUEST_TIMEOUT_S,
        )
        try:
            directory = client.ClientV2.get_directory(settings.server, network)
            yield client.ClientV2(directory, network)
        except errors.ValidationError as error:
            raise Retryable(_validation_failure_message(error.failed_authzrs)) from None
        except errors.TimeoutError:
            raise Retryable(
                f"timed out waiting for {settings.server} to complete the order"
            ) from None
        except (messages.Error, errors.Error) as error:
            raise Retryable(f"{settings.server}: {error}") from None
        except (requests.RequestException, ValueError) as error:
            raise Retryable(f"cannot reach {settings.server}: {_root_cause(error)}") from None


def _with_nonce_retries(network: type[ClientNetwork]) -> type[ClientNetwork]:
    """Return a subclass of the acme library's connection class that retries on badNonce errors.

    The library retries only once, but a CA may reject several nonces in a row.
    """
    from acme import messages

    class Patient(network):  # type: ignore[misc, valid-type]
        def post(self, *args: Any, **kwargs: Any) -> Any:
            for _ in range(NONCE_RETRIES):
                try:
                    return super().post(*args, **kwargs)
                except messages.Error as error:
                    if error.code != "badNonce":
                        raise
            return super().post(*args, **kwargs)

    return Patient


def _root_cause(error: BaseException) -> str:
    """Return the message of the root cause. The libraries' wrapper errors repeat the address."""
    while (cause := error.__cause__ or error.__context__) is not None:
        error = cause
    return str(error)


def _validation_failure_message(authorizations: Any) -> str:
    """Return the CA's explanation of the failed challenges."""
    details = (
        challenge.error.detail or challenge.error.typ
        for authorization in authorizations
        for challenge in authorization.body.challenges
        if challenge.error is not None
    )
    return "; ".join(details) or "the CA rejected the challenge without giving a reason"


def _register(settings: Settings, account: bytes | None) -> bytes:
    """Look up or create the account of a key, which is one request (RFC 8555, section 7.3.1)."""
    from acme import errors, messages

    request = messages.NewRegistration.from_data(
        email=settings.email or None, terms_of_service_agreed=True
    )
    with _client(settings, account) as client:
        assert client.net.key is not None
        key = {"kty": "EC", **client.net.key.fields_to_partial_json()}
        client.net.account = None  # The request carries the key instead of the account's URL.
        try:
            uri = client.new_account(request).uri
        except errors.ConflictError as existing:
            uri = existing.location
        except messages.Error as error:
            # The key of a deactivated account cannot be used again (section 7.3.6).
            if account is None or error.code != "unauthorized":
                raise
            return _register(settings, None)
    return json.dumps({"uri": uri, "key": key}, sort_keys=True).encode()


def _export_key(account: bytes) -> bytes:
    """Return an account's private key in the PEM format that all versions of lego read."""
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
    from josepy.jwk import JWK

    key: Any = JWK.from_json(json.loads(account)["key"])
    return bytes(
        key.key.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption())
    )


def _check_issued(chain: str, signing_request: bytes) -> None:
    """Raise Retryable unless a certificate has the key and the names that were requested."""
    from cryptography import x509

    request = x509.load_pem_x509_csr(signing_request)
    with contextlib.suppress(ValueError, x509.ExtensionNotFound):
        issued = x509.load_pem_x509_certificate(chain.encode())
        requested_names, names = (
            set(item.extensions.get_extension_for_class(x509.SubjectAlternativeName).value)
            for item in (request, issued)
        )
        if issued.public_key() == request.public_key() and names == requested_names:
            return
    raise Retryable("lego returned a certificate that does not match the request")


def _create_request(*hosts: str) -> tuple[str, bytes]:
    """Return a new private key and its certificate signing request, in PEM format."""
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec

    key = ec.generate_private_key(ec.SECP256R1())
    names = x509.SubjectAlternativeName([x509.DNSName(host) for host in hosts])
    builder = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([]))
    request = builder.add_extension(names, critical=False).sign(key, hashes.SHA256())
    private = key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )
    return private.decode(), request.public_bytes(serialization.Encoding.PEM)


def _start_order(settings: Settings, account: bytes, host: str) -> Challenge:
    from acme import challenges

    key, request = _create_request(host)
    with _client(settings, account) as client:
        order = client.new_order(request)
        assert client.net.key is not None
        for authorization in order.authorizations:
            for offered in authorization.body.challenges:
                if isinstance(offered.chall, challenges.HTTP01):
                    return Challenge(
                        token=offered.chall.encode("token"),
                        key_authorization=offered.chall.key_authorization(client.net.key),
                        key=key,
                        order=order,
                    )
        raise Retryable("the CA does not offer an HTTP-01 challenge")


def _complete_order(settings: Settings, account: bytes, challenge: Challenge) -> Certificate:
    from acme import challenges

    order: OrderResource = challenge.order
    with _client(settings, account) as client:
        assert client.net.key is not None
        for authorization in order.authorizations:
            for offered in authorization.body.challenges:
                # An authorization that is still valid from an earlier order needs no response.
                is_pending = authorization.body.status.name == "pending"
                if is_pending and isinstance(offered.chall, challenges.HTTP01):
                    client.answer_challenge(offered, offered.response(client.net.key))
        # The library compares the deadline with naive local time.
        deadline = datetime.datetime.now() + datetime.timedelta(seconds=ORDER_TIMEOUT_S)
        chain = client.poll_and_finalize(order, deadline).fullchain_pem
    return _check(settings, account, chain, challenge.key)


def _check(settings: Settings, account: bytes, chain: str, key: str) -> Certificate:
    from acme import errors
    from cryptography import x509

    parsed = x509.load_pem_x509_certificate(chain.encode())
    suggested: datetime.datetime | None = None
    # If the CA does not respond, renewal is based on the certificate's lifetime.
    with contextlib.suppress(errors.ARIError, Retryable), _client(settings, account) as client:
        suggested, _ = client.renewal_time(chain.encode())
    return Certificate(
        chain=chain,
        key=key,
        valid_from_at_ns=_ns(parsed.not_valid_before_utc),
        expires_at_ns=_ns(parsed.not_valid_after_utc),
        renew_at_ns=None if suggested is None else _ns(suggested),
    )


def _ns(time: datetime.datetime) -> int:
    return int(time.timestamp()) * 10**9


async def _wait_until_served(
    routers: tuple[Address, ...], order: Challenge, timeout_s: float
) -> None:
    deadline = time.monotonic() + timeout_s
    for host, port in routers:
        while await _fetch_challenge(host, port, "skep", order) != order.key_authorization:
            if time.monotonic() >= deadline:
                break
            await asyncio.sleep(PROBE_INTERVAL_S)


async def _diagnose_host(host: str, order: Challenge) -> str:
    """Fetch the challenge response as the CA would, and describe any failure."""
    try:
        results = await asyncio.to_thread(socket.getaddrinfo, host, 80, type=socket.SOCK_STREAM)
    except OSError:
        return f"cannot resolve {host}: point its DNS record at nodes that run the router"
    address = str(results[0][4][0])
    body = await _fetch_challenge(address, 80, host, order)
    if body is None:
        return f"{host} resolves to {address}, but port 80 is unreachable"
    is_expected = body == order.key_authorization
    return (
        ""
        if is_expected
        else f"{host} resolves to {address}, which is not a node that runs the router"
    )


async def _fetch_challenge(address: str, port: int, host: str, order: Challenge) -> str | None:
    """Fetch the challenge response from an address, or return None if it does not respond."""
    # Import in a thread, because the import would block the event loop for about 250 ms.
    await asyncio.to_thread(importlib.import_module, "aiohttp")
    url = f"http://{format_address((address, port))}{CHALLENGE_PATH}{order.token}"
    try:
        async with (
            contextlib.aclosing(BoundedHttp()) as http,
            asyncio.timeout(PROBE_TIMEOUT_S),
            http.request("GET", url, Route(), {"Host": host}) as response,
        ):
            body = await response.read("the response", CHALLENGE_LIMIT_BYTES)
    except LimitExceeded:
        return ""
    except (Retryable, TimeoutError):
        return None
    return body.decode("latin-1").strip()
