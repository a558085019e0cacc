"""Webhooks only request polls, and only at a bounded rate."""

from __future__ import annotations

import asyncio
import hmac
import io
from pathlib import Path

import pytest

from skep.domain.base import replace
from skep.domain.rows.git import GitSource, GitSpec, StackKeys
from skep.errors import CallError, Code
from skep.manager.api.webui import polls
from skep.manager.api.webui.adapters import webhook
from skep.manager.api.webui.adapters.webhook import SIGNATURE, TOKEN
from tests.support.inprocess.cluster import InProcessCluster
from tests.unit.manager.api.webui.browser import Browser, visit

SECRET = "secret"
PAUSED = GitSource(id="shop", spec=GitSpec(url=""), owner="admin admin", paused_by="a rollback")


def sign(body: bytes, secret: str = SECRET) -> dict[str, str]:
    return {SIGNATURE: f"sha256={hmac.new(secret.encode(), body, 'sha256').hexdigest()}"}


def test_only_an_authenticated_webhook_writes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(webhook, "BODY_LIMIT_BYTES", 2 << 20)

    async def script(browser: Browser) -> None:
        store, written = browser.stage.node.store, asyncio.Event()
        for row in (PAUSED, StackKeys(id="shop", webhook_secret=SECRET), StackKeys(id="keyed")):
            await store.update(lambda tx, row=row: tx.create(row))  # type: ignore[misc]
        store.subscribe(lambda _: written.set(), (GitSource,))

        async def post(stack: str, headers: dict[str, str], body: bytes = b"{}") -> tuple[int, str]:
            url, data = f"{browser.base}/hooks/git/{stack}", io.BytesIO(body)
            async with browser.http.post(url, data=data, headers=headers) as response:
                return response.status, await response.text()

        wrong = (
            dict[str, str](),
            sign(b"[]"),
            sign(b"{}", ""),
            {TOKEN: ""},
            {TOKEN: "é"},
            {SIGNATURE: SECRET},
        )
        responses = {await post(s, h) for s in ("shop", "keyed", "unknown") for h in wrong}
        assert responses == {(403, "unknown stack, or wrong secret\n")}
        huge = bytes(3 << 20)
        assert (await post("shop", sign(huge), huge))[0] == 413
        assert not written.is_set()

        large = bytes(1 << 20)
        for headers in (sign(large), {TOKEN: SECRET}):
            before = store.tables.get(GitSource, "shop")
            written.clear()
            assert (await post("shop", headers, large))[0] == 202
            await asyncio.wait_for(written.wait(), 30)
            after = store.tables.get(GitSource, "shop")
            assert before is not None
            assert after is not None
            assert after.poll_requested_at_ns != before.poll_requested_at_ns
            changed = ("poll_requested_at_ns", "version", "updated_at_ns")
            assert replace(after, **{name: getattr(before, name) for name in changed}) == before

    visit(tmp_path, script)


def test_replays_are_merged_but_the_last_request_is_never_lost(cluster: InProcessCluster) -> None:
    env, sent = cluster.leader._env, list[tuple[float, tuple[str, ...]]]()
    failures = [CallError(Code.UNAVAILABLE, "no leader")]

    async def send(stacks: tuple[str, ...]) -> None:
        if failures:
            raise failures.pop()
        sent.append((asyncio.get_running_loop().time(), stacks))

    async def replay() -> None:
        requests = polls.PollRequests(env, send)
        for _ in range(300):
            await asyncio.sleep(0.1)
            requests.add("shop")
        requests.add("bank")

    cluster.run(replay())
    ended_at = cluster.now()
    cluster.advance(2 * polls.INTERVAL_S)
    shop, bank = ([at for at, names in sent if name in names] for name in ("shop", "bank"))
    assert len(shop) <= polls.BURST + 30 / polls.INTERVAL_S + 1
    assert shop[-1] >= ended_at
    assert bank == [pytest.approx(ended_at, abs=polls.WRITE_GAP_S)]
