"""Tests for `docker login` through a manager: reachable addresses and what callers learn."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Any

import pytest
from aiohttp import web

from skep.domain.address import is_unrestricted
from skep.domain.base import ClusterId
from skep.domain.identity import Caller, Identity, Role, current_caller
from skep.domain.rows.users import User, UserRole
from skep.errors import Rejected
from skep.manager.api.dockerapi.adapters import registry as adapter
from skep.manager.api.dockerapi.adapters.registry import attempt_login
from skep.manager.api.dockerapi.core.registries import (
    LoginResult,
    RegistryCredentials,
    parse_credentials,
)
from skep.manager.api.dockerapi.logins import ATTEMPTS_LIMIT, REJECTION_DELAY_S
from skep.manager.database.store.core.transaction import Transaction
from tests.support.registry import Registry, serving
from tests.unit.manager.api.dockerapi.harness import Harness, with_harness

LOGIN = {"username": "anna", "password": "pw", "serveraddress": "registry.example.com"}


@pytest.mark.parametrize(
    ("address", "server"),
    [
        ("", "registry-1.docker.io"),
        ("https://index.docker.io/v1/", "registry-1.docker.io"),
        ("registry.example.com:5000", "registry.example.com:5000"),
        ("https://ghcr.io/v2/", "ghcr.io"),
        ("[2001:db8::1]:5000", "[2001:db8::1]:5000"),
        ("a@b", None),
        ("../../etc", None),
        ("a..b", None),
        ("a?b", None),
        ("a:b@c:80", None),
    ],
)
def test_registry_address_is_parsed(address: str, server: str | None) -> None:
    body = {**LOGIN, "serveraddress": address}
    if server is None:
        with pytest.raises(Rejected, match="invalid registry address"):
            parse_credentials(body)
    else:
        assert parse_credentials(body) == RegistryCredentials(server, "anna", "pw")


@pytest.mark.parametrize(
    ("address", "is_open"),
    [
        ("203.0.113.7", True),
        ("10.1.2.3", True),
        ("2001:db8::1", True),
        ("127.0.0.1", False),
        ("127.8.9.1", False),
        ("0.0.0.0", False),
        ("169.254.169.254", False),
        ("::1", False),
        ("::", False),
        ("::ffff:127.0.0.1", False),
        ("::127.0.0.1", False),
        ("64:ff9b::7f00:1", False),
        ("2002:7f00:1::", False),
        ("fe80::1%eth0", False),
    ],
)
def test_unrestricted_addresses(address: str, is_open: bool) -> None:
    assert is_unrestricted(address) == is_open


def test_only_admins_see_why_login_failed() -> None:
    outcomes = {
        "yes": LoginResult(is_accepted=True),
        "no": LoginResult(is_accepted=False),
        "away": LoginResult(is_accepted=False, problem="connection refused"),
    }
    attempts: list[bool] = []

    async def attempt(login: RegistryCredentials, allow_any_address: bool) -> LoginResult:
        attempts.append(allow_any_address)
        return outcomes[login.password]

    async def body(bench: Harness) -> None:
        attempts.clear()
        bench.router.enable_logins(attempt)
        current_caller.set(None)

        async def try_logins() -> list[tuple[int, Any, float]]:
            results = []
            for password in outcomes:
                started_at = bench.env.now()
                status, response = await bench.request(
                    "POST", "/auth", {**LOGIN, "password": password}
                )
                results.append((status, response.get("message", ""), bench.env.now() - started_at))
            return results

        accepted, rejected, unreachable = await try_logins()
        assert (accepted[0], rejected[0], unreachable[0]) == (200, 401, 500)
        assert "connection refused" in unreachable[1]
        assert set(attempts) == {True}

        attempts.clear()
        await bench.store.update(lambda tx: tx.create(User(id="anna", role=UserRole.DEPLOYER)))
        identity = Identity(cluster_id=ClusterId("c1"), role=Role.DEPLOYER, name="anna")
        current_caller.set(Caller(identity=identity, serial="1", expires_at_ns=1 << 62))
        accepted, rejected, unreachable = await try_logins()
        assert accepted[0] == 200
        # Neither the message nor the timing reveals whether a server is listening.
        assert rejected == unreachable
        assert rejected[2] == pytest.approx(REJECTION_DELAY_S)
        assert set(attempts) == {False}

    with_harness(body)


def test_one_deployer_cannot_block_logins_of_others() -> None:
    async def attempt(login: RegistryCredentials, _: bool) -> LoginResult:
        if login.password == "slow":
            await asyncio.Event().wait()
        return LoginResult(is_accepted=True)

    async def body(bench: Harness) -> None:
        bench.router.enable_logins(attempt)

        async def log_in(name: str, password: str) -> int:
            identity = Identity(cluster_id=ClusterId("c1"), role=Role.DEPLOYER, name=name)
            current_caller.set(Caller(identity=identity, serial="1", expires_at_ns=1 << 62))
            return (await bench.request("POST", "/auth", {**LOGIN, "password": password}))[0]

        for name in ("anna", "ben"):
            row = User(id=name, role=UserRole.DEPLOYER)
            await bench.store.update(partial(Transaction.create, row=row))
        slow_logins = [
            asyncio.ensure_future(log_in("anna", "slow")) for _ in range(2 * ATTEMPTS_LIMIT)
        ]
        await bench.env.clock.sleep(REJECTION_DELAY_S / 2)
        assert await log_in("ben", "pw") == 200
        assert set(await asyncio.gather(*slow_logins)) == {401, 503}

    with_harness(body)


@pytest.mark.slow
@pytest.mark.parametrize("auth", ["", "basic", "token"])
def test_login_against_registry(auth: str) -> None:
    async def script() -> None:
        async with serving(Registry(auth=auth, users={"anna": "pw"})) as registry:
            right, wrong = (
                RegistryCredentials(registry.server, "anna", password) for password in ("pw", "no")
            )
            assert await attempt_login(right, True) == LoginResult(is_accepted=True)
            assert (await attempt_login(wrong, True)).is_accepted == (auth == "")
            registry.requests.clear()
            assert not (await attempt_login(right, False)).is_accepted
            assert registry.requests == []

    asyncio.run(script())


@pytest.mark.parametrize("answer", ["redirect", "realm"])
def test_registry_cannot_redirect_deployer_to_loopback(
    answer: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A remote registry, simulated at 127.0.0.2, points to a server on the manager's machine."""
    monkeypatch.setattr(adapter, "is_unrestricted", lambda address: address == "127.0.0.2")

    async def script() -> None:
        async with serving(Registry()) as inner:

            async def mislead(_: web.Request) -> web.Response:
                url = f"http://{inner.server}/v2/"
                if answer == "redirect":
                    return web.Response(status=307, headers={"Location": url})
                challenge = f'Bearer realm="{url}"'
                return web.Response(status=401, headers={"WWW-Authenticate": challenge})

            app = web.Application()
            app.router.add_route("*", "/{path:.*}", mislead)
            runner = web.AppRunner(app)
            await runner.setup()
            site = web.TCPSite(runner, "127.0.0.2", 0)
            await site.start()
            port = runner.addresses[0][1]
            try:
                result = await attempt_login(
                    RegistryCredentials(f"127.0.0.2:{port}", "anna", "pw"), False
                )
            finally:
                await runner.cleanup()
            assert not result.is_accepted
            assert inner.requests == []

    asyncio.run(script())
