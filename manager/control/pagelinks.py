"""Links by which browsers log in to the web page of the managers.

The leader keeps them in memory, so that each is good once, whatever manager it is opened at. A new
leader knows none of them: users ask for another one.
"""

from __future__ import annotations

from skep.api import codec
from skep.domain.identity import Caller, current_caller
from skep.domain.rows.people import CreatePageLinkRequest, PageLink, PageLogin, UsePageLinkRequest
from skep.errors import CallError, Code
from skep.manager.authorization.core.audit import Note, discard
from skep.manager.leader.client import LeaderClient
from skep.runtime.env import CallHandler, Env

CREATE, USE = "skep.v1.People/CreatePageLink", "skep.v1.People/UsePageLink"
# Time to carry it to another device, and too short for what is found in a history later.
LIFE_S = 5 * 60
# Of one user. Beyond, the oldest one is of no use any more.
LINKS_LIMIT = 100


class PageLinks:
    """Handlers by method name; see proto/skep/v1/people.proto."""

    def __init__(self, env: Env, leader: LeaderClient, note: Note = discard) -> None:
        self._env = env
        self._leader = leader
        self._note = note
        self._links: dict[str, tuple[float, Caller]] = {}

    def handlers(self) -> dict[str, CallHandler]:
        """Both calls, and their twins for forwarded ones."""
        return {
            **self._leader.calls(CREATE, self._create),
            **self._leader.calls(USE, self._use),
        }

    async def _create(self, data: bytes) -> bytes:
        codec.decode(CreatePageLinkRequest, data)
        caller = current_caller.get()
        if caller is None:
            raise CallError(Code.PERMISSION_DENIED, "a certificate of this cluster is needed")
        token = self._env.ids.new_id()
        identity, now = caller.identity, self._env.now()
        self._links = {key: link for key, link in self._links.items() if link[0] > now}
        own = [key for key, (_, maker) in self._links.items() if maker.identity == identity]
        if len(own) >= LINKS_LIMIT:
            del self._links[own[0]]
        self._links[token] = (now + LIFE_S, caller)
        self._note(CREATE, "", "")
        return codec.encode(PageLink(token=token, life_s=LIFE_S))

    async def _use(self, data: bytes) -> bytes:
        token = codec.decode(UsePageLinkRequest, data).token
        ends_at, caller = self._links.pop(token, (0.0, None))
        if caller is None or ends_at <= self._env.now():
            raise CallError(Code.NOT_FOUND, "this link was used, or is too old")
        login = PageLogin(
            uri=caller.identity.uri,
            serial=caller.serial,
            key=caller.key,
            expires_ns=caller.expires_ns,
        )
        return codec.encode(login)
