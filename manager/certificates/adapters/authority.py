"""Orders certificates by ACME (RFC 8555), with challenges by HTTP.

The library blocks, and is imported when the first certificate is ordered. Its calls run in threads,
each with a connection of its own.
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
from skep.domain.address import Address, show_address
from skep.domain.download_limits import LimitExceeded
from skep.errors import Retryable
from skep.manager.certificates.actor import Challenge
from skep.manager.certificates.core.plan import Certificate, Settings
from skep.rpc.boundedhttp import BoundedHttp, Route

if TYPE_CHECKING:
    from acme.client import ClientNetwork, ClientV2
    from acme.messages import OrderResource

CALL_S = 30
# Each of these is two in the library.
NONCES_LIMIT = 4
ORDER_S = 90
CHALLENGE_PATH = "/.well-known/acme-challenge/"
CHALLENGE_LIMIT_BYTES = 1024
LOOK_S = 0.5
LOOK_TIMEOUT_S = 3.0


class AcmeAuthority:
    """See `skep.manager.certificates.actor.CertificateAuthority`."""

    async def register(self, settings: Settings) -> bytes:
        return await asyncio.to_thread(_register, settings)

    async def begin(self, settings: Settings, account: bytes, host: str) -> Challenge:
        return await asyncio.to_thread(_begin, settings, account, host)

    async def complete(self, settings: Settings, account: bytes, order: Challenge) -> Certificate:
        return await asyncio.to_thread(_complete, settings, account, order)

    async def check(self, settings: Settings, account: bytes, chain: str, key: str) -> Certificate:
        return await asyncio.to_thread(_check, settings, account, chain, key)

    async def served(self, routers: tuple[Address, ...], order: Challenge, within_s: float) -> None:
        await _wait_until_served(routers, order, within_s)

    async def why_unreachable(self, host: str, order: Challenge) -> str:
        return await _why_unreachable(host, order)


@contextlib.contextmanager
def _client(settings: Settings, account: bytes | None) -> Iterator[ClientV2]:
    """A connection to the authority. Raises Retryable for all its errors, with words for users."""
    import requests
    from acme import client, errors, messages
    from cryptography.hazmat.primitives.asymmetric import ec
    from josepy.jwa import ES256
    from josepy.jwk import JWK, JWKEC

    # Its type: whatever may be in a JSON document.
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
        network = _patient(client.ClientNetwork)(
            key,
            account=registration,
            alg=ES256,
            verify_ssl=root.name if settings.root else True,  # type: ignore[arg-type]
            user_agent=f"skep/{__version__}",
            timeout=CALL_S,
        )
        try:
            directory = client.ClientV2.get_directory(settings.server, network)
            yield client.ClientV2(directory, network)
        except errors.ValidationError as error:
            raise Retryable(_refused(error.failed_authzrs)) from None
        except errors.TimeoutError:
            raise Retryable(f"{settings.server} hasn't finished the order in time") from None
        except (messages.Error, errors.Error) as error:
            raise Retryable(f"{settings.server}: {error}") from None
        except (requests.RequestException, ValueError) as error:
            raise Retryable(f"{settings.server} can't be reached: {_cause(error)}") from None


def _patient(network: type[ClientNetwork]) -> type[ClientNetwork]:
    """The library's connection, which tries a request again with each new nonce. The library itself
    does so once, and authorities may refuse several in a row."""
    from acme import messages

    class Patient(network):  # type: ignore[misc, valid-type]
        def post(self, *args: Any, **kwargs: Any) -> Any:
            for _ in range(NONCES_LIMIT):
                try:
                    return super().post(*args, **kwargs)
                except messages.Error as error:
                    if error.code != "badNonce":
                        raise
            return super().post(*args, **kwargs)

    return Patient


def _cause(error: BaseException) -> str:
    """The error below those of the libraries, which repeat the address."""
    while (below := error.__cause__ or error.__context__) is not None:
        error = below
    return str(error)


def _refused(authorizations: Any) -> str:
    """The authority's explanation of failed challenges."""
    details = (
        challenge.error.detail or challenge.error.typ
        for authorization in authorizations
        for challenge in authorization.body.challenges
        if challenge.error is not None
    )
    return "; ".join(details) or "the authority refused it without a reason"


def _register(settings: Settings) -> bytes:
    from acme import messages

    with _client(settings, None) as client:
        wanted = messages.NewRegistration.from_data(
            email=settings.email or None, terms_of_service_agreed=True
        )
        registration = client.new_account(wanted)
        assert client.net.key is not None
        saved = {"uri": registration.uri, "key": client.net.key.fields_to_partial_json()}
        return json.dumps({**saved, "key": {"kty": "EC", **saved["key"]}}).encode()


def _begin(settings: Settings, account: bytes, host: str) -> Challenge:
    from acme import challenges
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec

    key = ec.generate_private_key(ec.SECP256R1())
    names = x509.SubjectAlternativeName([x509.DNSName(host)])
    builder = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([]))
    request = builder.add_extension(names, critical=False).sign(key, hashes.SHA256())
    with _client(settings, account) as client:
        order = client.new_order(request.public_bytes(serialization.Encoding.PEM))
        assert client.net.key is not None
        private = key.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.NoEncryption(),
        )
        for authorization in order.authorizations:
            for offered in authorization.body.challenges:
                if isinstance(offered.chall, challenges.HTTP01):
                    return Challenge(
                        token=offered.chall.encode("token"),
                        answer=offered.chall.key_authorization(client.net.key),
                        key=private.decode(),
                        order=order,
                    )
        raise Retryable("the authority offers no challenge by HTTP")


def _complete(settings: Settings, account: bytes, begun: Challenge) -> Certificate:
    from acme import challenges

    order: OrderResource = begun.order
    with _client(settings, account) as client:
        assert client.net.key is not None
        for authorization in order.authorizations:
            for offered in authorization.body.challenges:
                # One that is valid still, from an earlier order, needs no answer.
                is_open = authorization.body.status.name == "pending"
                if is_open and isinstance(offered.chall, challenges.HTTP01):
                    client.answer_challenge(offered, offered.response(client.net.key))
        # The library compares it with the time of this machine, without a zone.
        deadline = datetime.datetime.now() + datetime.timedelta(seconds=ORDER_S)
        chain = client.poll_and_finalize(order, deadline).fullchain_pem
    return _check(settings, account, chain, begun.key)


def _check(settings: Settings, account: bytes, chain: str, key: str) -> Certificate:
    from acme import errors
    from cryptography import x509

    found = x509.load_pem_x509_certificate(chain.encode())
    suggested: datetime.datetime | None = None
    # Without an answer, the certificate's lifetime decides.
    with contextlib.suppress(errors.ARIError, Retryable), _client(settings, account) as client:
        suggested, _ = client.renewal_time(chain.encode())
    return Certificate(
        chain=chain,
        key=key,
        begins_ns=_ns(found.not_valid_before_utc),
        expires_ns=_ns(found.not_valid_after_utc),
        suggested_ns=None if suggested is None else _ns(suggested),
    )


def _ns(time: datetime.datetime) -> int:
    return int(time.timestamp()) * 10**9


async def _wait_until_served(
    routers: tuple[Address, ...], order: Challenge, within_s: float
) -> None:
    deadline = time.monotonic() + within_s
    for host, port in routers:
        while await _answer(host, port, "skep", order) != order.answer:
            if time.monotonic() >= deadline:
                break
            await asyncio.sleep(LOOK_S)


async def _why_unreachable(host: str, order: Challenge) -> str:
    """Ask for the answer as the authority does."""
    try:
        results = await asyncio.to_thread(socket.getaddrinfo, host, 80, type=socket.SOCK_STREAM)
    except OSError:
        return f"no address is known for {host}: let it point to nodes with the router"
    address = str(results[0][4][0])
    found = await _answer(address, 80, host, order)
    if found is None:
        return f"port 80 of {address}, to which {host} points, can't be reached"
    is_right = found == order.answer
    return "" if is_right else f"{address}, to which {host} points, is no node with the router"


async def _answer(address: str, port: int, host: str, order: Challenge) -> str | None:
    """Asks there for the challenge's content; None if there is no answer."""
    # The import would block the event loop for a quarter of a second.
    await asyncio.to_thread(importlib.import_module, "aiohttp")
    url = f"http://{show_address((address, port))}{CHALLENGE_PATH}{order.token}"
    try:
        async with (
            contextlib.aclosing(BoundedHttp()) as http,
            asyncio.timeout(LOOK_TIMEOUT_S),
            http.request("GET", url, Route(), {"Host": host}) as response,
        ):
            body = await response.read("the response", CHALLENGE_LIMIT_BYTES)
    except LimitExceeded:
        return ""
    except (Retryable, TimeoutError):
        return None
    return body.decode("latin-1").strip()
