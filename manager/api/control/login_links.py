"""Single-use login links for the web UI.

The leader keeps the links in memory, so each works only once, regardless of which manager serves
it. Links do not survive a leader change; users must request a new one.
"""

from __future__ import annotations

from skep.api import codec
from skep.domain.identity import Caller, current_caller
from skep.domain.rows.users import CreateLoginLinkRequest, LoginLink, UseLoginLinkRequest, WebLogin
from skep.errors import CallError, Code
from skep.manager.cluster.leader.client import LeaderClient
from skep.manager.workloads.authorization.core.audit import RecordCall, discard
from skep.runtime.env import CallHandler, Env

CREATE, USE = "skep.v1.Users/CreateLoginLink", "skep.v1.Users/UseLoginLink"
# Long enough to copy the link to another device, but short enough to limit reuse from a history
# list.
TTL_S = 5 * 60
# Per user. Above this limit, the oldest link is invalidated.
LINKS_LIMIT = 100


class LoginLinks:
    """Handlers that create and redeem login links (see proto/skep/v1/users.proto)."""

    def __init__(self, env: Env, leader: LeaderClient, note: RecordCall = discard) -> None:
        self._env = env
        self._leader = leader
        self._note = note
        self._links: dict[str, tuple[float, Caller]] = {}

    def handlers(self) -> dict[str, CallHandler]:
        """Return the handlers for both calls and their forwarded variants."""
        return {
            **self._leader.call_handlers(CREATE, self._create),
            **self._leader.call_handlers(USE, self._use),
        }

    async def _create(self, data: bytes) -> bytes:
        codec.decode(CreateLoginLinkRequest, data)
        caller = current_caller.get()
        if caller is None:
            raise CallError(
                Code.PERMISSION_DENIED, "a client certificate issued by this cluster is required"
            )
        token = self._env.ids.new_id()
        identity, now = caller.identity, self._env.now()
        self._links = {key: link for key, link in self._links.items() if link[0] > now}
        user_tokens = [
            key for key, (_, creator) in self._links.items() if creator.identity == identity
        ]
        if len(user_tokens) >= LINKS_LIMIT:
            del self._links[user_tokens[0]]
        self._links[token] = (now + TTL_S, caller)
        self._note(CREATE, "", "")
        return codec.encode(LoginLink(token=token, lifetime_s=TTL_S))

    async def _use(self, data: bytes) -> bytes:
        token = codec.decode(UseLoginLinkRequest, data).token
        expires_at, caller = self._links.pop(token, (0.0, None))
        if caller is None or expires_at <= self._env.now():
            raise CallError(Code.NOT_FOUND, "this login link has expired or was already used")
        login = WebLogin(
            uri=caller.identity.uri,
            serial=caller.serial,
            key=caller.key,
            expires_at_ns=caller.expires_at_ns,
        )
        return codec.encode(login)
