"""Who may use a manager's page: users with a link, for as long as they have access."""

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
from skep.domain.rows.people import FIRST_ADMIN, PageLogin, UsePageLinkRequest, UserRole
from skep.errors import CallError, Code
from skep.manager.control.pagelinks import USE
from skep.manager.dockerapi.channel import OwnChannel
from skep.manager.webui.accounts import ManagerAccount
from skep.manager.webui.client import calling_as, connect
from skep.manager.webui.context import PageContext
from skep.ui.users import User

# What any user may do.
LOOK = "skep.v1.Control/GetCluster"
# In the audit log, beside the address that a call came from.
FROM = "web page"
# A certificate of this kind never expires before the process ends.
_FOREVER_NS = (1 << 63) - 1


class PageDoor:
    """See `skep.ui.users.Door`."""

    command = "skep ui --link"
    at = ""

    def __init__(self, context: PageContext) -> None:
        self._context = context
        self.own = Caller(
            identity=context.identity, serial="", expires_ns=_FOREVER_NS, address=FROM
        )

    async def log_in(self, token: str, port: int) -> str | None:
        """Use up a link, which the leader has."""
        channel = OwnChannel(self._context.env, self._context.service)
        with calling_as(self.own):
            try:
                login = await channel.call(USE, UsePageLinkRequest(token=token), PageLogin)
            except CallError as error:
                if error.code is Code.NOT_FOUND:
                    return None
                raise from_call(error) from None
        secret = self._secret()
        return None if secret is None else new_key(login, secret, self._context.env.wall())

    def user_of(self, key: str, address: str) -> User | None:
        """Whose key it is, while the user has access."""
        secret = self._secret()
        login = None if secret is None else read_key(key, secret, self._context.env.wall())
        if login is None:
            return None
        user = _user(login, f"{address} ({FROM})")
        authorize = self._context.service.authorize
        assert user.caller is not None
        with calling_as(user.caller):
            try:
                if authorize is not None:
                    authorize(LOOK)
            except CallError:
                return None
        return user

    def cluster_for(self, user: User) -> Cluster:
        """A client that calls this manager as the user."""
        assert user.caller is not None
        return connect(self._context.env, self._context.service, user.caller)

    def account_for(self, user: User) -> ManagerAccount:
        """Return an account with the same limits as the user's API calls."""
        assert user.caller is not None
        return ManagerAccount(self._context, user.caller)

    async def attend(self, user: User, work: Awaitable[None]) -> None:
        """Raises CallError when the user loses access, or when keys are signed with another
        secret: who had stolen the root's key could have signed this one."""
        assert user.caller is not None
        task, secret = asyncio.current_task(), self._secret()
        assert task is not None

        def changed(_: object) -> None:
            if self._secret() != secret:
                task.cancel()

        unsubscribe = self._context.store.subscribe(changed, (Authority,))
        try:
            with calling_as(user.caller):
                await self._context.attend(work)
        except asyncio.CancelledError:
            if self._secret() == secret:
                raise
            task.uncancel()
            why = "the root certificate was replaced: log in again"
            raise CallError(Code.PERMISSION_DENIED, why) from None
        finally:
            unsubscribe()

    def _secret(self) -> bytes | None:
        """The secret that signs keys; None while the cluster is being founded."""
        cluster_id = self._context.identity.cluster_id
        authority = self._context.store.tables.get(Authority, cluster_id)
        return None if authority is None else secret_of(authority.key)


def _user(login: PageLogin, address: str) -> User:
    """The user that a key names. People who are root on a manager's machine use its identity."""
    identity = parse_uri(login.uri)
    caller = Caller(
        identity=identity,
        serial=login.serial,
        expires_ns=login.expires_ns,
        key=login.key,
        address=address,
    )
    if not identity.role.is_person:
        return User(name=FIRST_ADMIN, role=UserRole.ADMIN, caller=caller)
    return User(name=identity.name, role=UserRole(identity.role.value), caller=caller)


# The keys by which browsers stay logged in.
#
# A key says whose it is, and is signed with a secret that all managers know. So none of them has to
# remember who is logged in, and pages go on when a manager was restarted.

# A page that stays open somewhere needs a new link once a month.
LIFE_NS = 30 * 24 * 3600 * SECOND_NS


class PageKey(Struct, frozen=True, kw_only=True):
    """The content of a key: who is logged in, and until what wall time (ns)."""

    login: PageLogin
    until_ns: int


_decode = decoder(PageKey)


def secret_of(authority_key: bytes) -> bytes:
    """The secret that signs keys, derived from the private key of the cluster's authority."""
    return hmac.digest(authority_key, b"skep web page", hashlib.sha256)


def new_key(login: PageLogin, secret: bytes, now_ns: int) -> str:
    """A key for a user who has just logged in. It fits into a header."""
    body = _text(encode(PageKey(login=login, until_ns=now_ns + LIFE_NS)))
    return f"{body}.{_signature(body, secret)}"


def read_key(key: str, secret: bytes, now_ns: int) -> PageLogin | None:
    """Whose key it is; None for one that is wrong or too old."""
    if not key.isascii():
        return None
    body, _, signature = key.partition(".")
    if not hmac.compare_digest(signature.encode(), _signature(body, secret).encode()):
        return None
    try:
        found = _decode(urlsafe_b64decode(body + "=" * (-len(body) % 4)))
    except (ValueError, msgspec.DecodeError):
        # Another release has signed it.
        return None
    return found.login if now_ns < found.until_ns else None


def _signature(body: str, secret: bytes) -> str:
    return _text(hmac.digest(secret, body.encode(), hashlib.sha256))


def _text(data: bytes) -> str:
    return urlsafe_b64encode(data).decode().rstrip("=")
