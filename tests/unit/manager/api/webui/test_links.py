"""Tests for login links, which are single-use and short-lived."""

from __future__ import annotations

import pytest

from skep.api import codec
from skep.domain.base import ClusterId, replace
from skep.domain.identity import Caller, Identity, Role, current_caller
from skep.domain.rows.users import CreateLoginLinkRequest, LoginLink, UseLoginLinkRequest, WebLogin
from skep.errors import CallError, Code
from skep.manager.api.control.login_links import CREATE, LINKS_LIMIT, TTL_S, USE, LoginLinks
from skep.manager.cluster.leader.client import LeaderClient
from skep.runtime.env import Env
from tests.support.simulated import in_simulation

VERA = Caller(
    identity=Identity(cluster_id=ClusterId("c1"), role=Role.VIEWER, name="vera"),
    serial="a1",
    key="b2",
    expires_at_ns=7,
)


class Links:
    """The login link handlers of a leader."""

    def __init__(self, env: Env) -> None:
        self._calls = LoginLinks(env, LeaderClient(env, is_leader=True)).handlers()

    async def create(self, caller: Caller = VERA) -> LoginLink:
        current_caller.set(caller)
        response = await self._calls[CREATE](codec.encode(CreateLoginLinkRequest()))
        return codec.decode(LoginLink, response)

    async def use(self, token: str) -> WebLogin:
        response = await self._calls[USE](codec.encode(UseLoginLinkRequest(token=token)))
        return codec.decode(WebLogin, response)

    async def is_rejected(self, token: str) -> bool:
        with pytest.raises(CallError) as caught:
            await self.use(token)
        return caught.value.code is Code.NOT_FOUND


def test_link_logs_in_its_creator_once() -> None:
    async def run(env: Env) -> None:
        links = Links(env)
        token = (await links.create()).token
        assert await links.use(token) == WebLogin(
            uri="spiffe://c1/viewer/vera", serial="a1", key="b2", expires_at_ns=7
        )
        assert await links.is_rejected(token)
        assert await links.is_rejected("")

    in_simulation(run, range(1))


def test_link_expires() -> None:
    async def run(env: Env) -> None:
        links = Links(env)
        first, second = await links.create(), await links.create()
        assert first.lifetime_s == TTL_S
        await env.clock.sleep(TTL_S - 1)
        await links.use(first.token)
        await env.clock.sleep(1)
        assert await links.is_rejected(second.token)

    in_simulation(run, range(1))


def test_links_are_limited_per_user() -> None:
    async def run(env: Env) -> None:
        links = Links(env)
        admin = Identity(cluster_id=ClusterId("c1"), role=Role.ADMIN, name="adam")
        other = await links.create(replace(VERA, identity=admin))
        first = await links.create()
        tokens = [(await links.create()).token for _ in range(1_000)]
        assert await links.is_rejected(first.token)
        assert await links.is_rejected(tokens[-LINKS_LIMIT - 1])
        await links.use(tokens[-LINKS_LIMIT])
        await links.use(other.token)

    in_simulation(run, range(1))
