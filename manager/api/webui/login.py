"""Web UI authentication: users log in with a link and stay logged in while they have access."""

from __future__ import annotations

import asyncio
import hashlib
import hmac
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Awaitable

import msgspec

from skep.client import Cluster
from skep.client.errors import from_call
from skep.domain.base import SECOND_NS, Struct, decoder, encode
from skep.domain.identity import Caller, parse_uri
from skep.domain.rows.authority import Authority
from skep.domain.rows.users import FIRST_ADMIN, UseLoginLinkRequest, UserRole, WebLogin
from skep.errors import CallError, Code
from skep.manager.api.control.login_links import USE
from skep.manager.api.dockerapi.channel import LocalChannel
from skep.manager.api.webui.accounts import ManagerAccount
from skep.manager.api.webui.client import calling_as, connect
from skep.manager.api.webui.context import WebUiContext
from skep.ui.users import User

# A method that every user may call.
BASIC_ACCESS_METHOD = "skep.v1.Control/GetCluster"
# Appears in the audit log next to the caller's address.
AUDIT_ORIGIN = "web page"
# The manager's own identity never expires.
_FOREVER_NS = (1 << 63) - 1


class ManagerAuthenticator:
    """Authenticates web UI users on a manager. See `skep.ui.users.Authenticator`."""

    command = "skep ui --link"
    at = ""

    def __init__(self, context: WebUiContext) -> None:
        self._context = context
        self.manager_caller = Caller(
            identity=context.identity, serial="", expires_at_ns=_FOREVER_NS, address=AUDIT_ORIGIN
        )

    async def log_in(self, token: str, port: int) -> str | None:
        """Redeem a one-time login link with the leader, and return a session key if it is valid."""
        channel = LocalChannel(self._context.env, self._context.service)
        with calling_as(self.manager_caller):
            try:
                login = await channel.call(USE, UseLoginLinkRequest(token=token), WebLogin)
            except CallError as error:
                if error.code is Code.NOT_FOUND:
                    return None
                raise from_call(error) from None
        secret = self._secret()
        return None if secret is None else new_key(login, secret, self._context.env.wall())

    def user_of(self, key: str, address: str) -> User | None:
        """Return the user of a session key, or None if it is invalid or access was revoked."""
        secret = self._secret()
        login = None if secret is None else read_key(key, secret, self._context.env.wall())
        if login is None:
            return None
        user = _user(login, f"{address} ({AUDIT_ORIGIN})")
        authorize = self._context.service.authorize
        assert user.caller is not None
        with calling_as(user.caller):
            try:
                if authorize is not None:
                    authorize(BASIC_ACCESS_METHOD)
            except CallError:
                return None
        return user

    def cluster_for(self, user: User) -> Cluster:
        """Return a client that calls this manager as the user."""
        assert user.caller is not None
        return connect(self._context.env, self._context.service, user.caller)

    def account_for(self, user: User) -> ManagerAccount:
        """Return an account with the same limits as the user's API calls."""
        assert user.caller is not None
        return ManagerAccount(self._context, user.caller)

    async def attend(self, user: User, work: Awaitable[None]) -> None:
        """Run `work`, and cancel it if the user loses access.

        Raises:
            CallError: The user lost access, or the signing secret changed. In the latter case, the
                session could have been forged with a stolen copy of the old root key.
        """
        assert user.caller is not None
        task, secret = asyncio.current_task(), self._secret()
        assert task is not None

        def on_change(_: object) -> None:
            if self._secret() != secret:
                task.cancel()

        unsubscribe = self._context.store.subscribe(on_change, (Authority,))
        try:
            with calling_as(user.caller):
                await self._context.attend(work)
        except asyncio.CancelledError:
            if self._secret() == secret:
                raise
            task.uncancel()
            message = "the root certificate was rotated; log in again"
            raise CallError(Code.PERMISSION_DENIED, message) from None
        finally:
            unsubscribe()

    def _secret(self) -> bytes | None:
        """Return the secret that signs session keys, or None while the cluster is initializing."""
        cluster_id = self._context.identity.cluster_id
        authority = self._context.store.tables.get(Authority, cluster_id)
        return None if authority is None else derive_secret(authority.key)


def _user(login: WebLogin, address: str) -> User:
    """Return the user for a login. Root on a manager's host logs in with the manager's identity."""
    identity = parse_uri(login.uri)
    caller = Caller(
        identity=identity,
        serial=login.serial,
        expires_at_ns=login.expires_at_ns,
        key=login.key,
        address=address,
    )
    if not identity.role.is_user:
        return User(name=FIRST_ADMIN, role=UserRole.ADMIN, caller=caller)
    return User(name=identity.name, role=UserRole(identity.role.value), caller=caller)


# Session keys, which keep browsers logged in.
#
# A key identifies its user and is signed with a secret that all managers know. Managers therefore
# store no session state, and sessions survive a manager restart.

# A tab that stays open needs a new login link once a month.
SESSION_LIFETIME_NS = 30 * 24 * 3600 * SECOND_NS


class PageKey(Struct, frozen=True, kw_only=True):
    """The payload of a session key: the login, and its expiration as wall time in nanoseconds."""

    login: WebLogin
    until_ns: int


_decode = decoder(PageKey)


def derive_secret(authority_key: bytes) -> bytes:
    """Derive the secret that signs session keys from the cluster CA's private key."""
    return hmac.digest(authority_key, b"skep web page", hashlib.sha256)


def new_key(login: WebLogin, secret: bytes, now_ns: int) -> str:
    """Return a session key for a user who has just logged in. It fits in an HTTP header."""
    body = _base64url(encode(PageKey(login=login, until_ns=now_ns + SESSION_LIFETIME_NS)))
    return f"{body}.{_signature(body, secret)}"


def read_key(key: str, secret: bytes, now_ns: int) -> WebLogin | None:
    """Return the login in a session key, or None if the key is invalid or expired."""
    if not key.isascii():
        return None
    body, _, signature = key.partition(".")
    if not hmac.compare_digest(signature.encode(), _signature(body, secret).encode()):
        return None
    try:
        payload = _decode(urlsafe_b64decode(body + "=" * (-len(body) % 4)))
    except (ValueError, msgspec.DecodeError):
        # The key was issued by a different version.
        return None
    return payload.login if now_ns < payload.until_ns else None


def _signature(body: str, secret: bytes) -> str:
    return _base64url(hmac.digest(secret, body.encode(), hashlib.sha256))


def _base64url(data: bytes) -> str:
    return urlsafe_b64encode(data).decode().rstrip("=")
