"""Tests for the tables and documents that a manager renders for the CLI's fast path."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from skep.cli.cluster import fastpath
from skep.cli.options import ClusterOptions
from skep.cli.parser import options
from skep.discovery.resolve import Access
from skep.domain.base import NodeId, replace
from skep.domain.messages.control import CreateServiceRequest
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service
from skep.domain.rows.users import UserRole
from skep.identity.adapters.credentials import Credentials
from skep.listing.reads import READS
from skep.manager.server import tables
from tests.support.domain import minimal_instance
from tests.unit.manager.build import service_spec
from tests.unit.manager.server.stage import DEADLINE_S, Stage, running_manager

CREATE = "skep.v1.Control/CreateService"
TARGET = ClusterOptions()
TIMEOUT_MS = 50_000


async def query(stage: Stage, who: Credentials, *refs: str, command: str = "service.ls") -> Any:
    """Return the fast path's result, as if `skep` had connected to the cluster before."""
    fastpath.cache_connection(TARGET, Access((stage.control,), str(who.directory)))
    request = {"command": command, "refs": refs}
    return await asyncio.to_thread(fastpath.query, request, TARGET, TIMEOUT_MS)


def run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, test: Callable[[Stage], Awaitable[None]]
) -> None:
    async def body() -> None:
        async with asyncio.timeout(DEADLINE_S), running_manager(tmp_path) as stage:
            request = CreateServiceRequest(request_id="a", spec=service_spec("web"))
            await stage.call(stage.admin, CREATE, request)
            await test(stage)

    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("SKEP_HOME", str(tmp_path / "home"))
    # The connection to the managers must bypass a corporate proxy.
    monkeypatch.setenv("https_proxy", "http://127.0.0.1:9")
    monkeypatch.setattr(fastpath, "CONNECT_LIMIT_MS", TIMEOUT_MS)
    asyncio.run(body())


@pytest.mark.slow
def test_lists_documents_and_names(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(stage: Stage) -> None:
        viewer = await stage.user("eve", UserRole.VIEWER)
        columns, cells, rows, notes, *_ = await query(stage, viewer)
        assert columns[:2] == [["ID", False], ["NAME", False]]
        assert (cells[0][1], rows[0]["name"], notes) == ("web", "web", [])
        ((docker, own),) = await query(stage, viewer, "web", command="service.inspect")
        assert docker["Spec"]["Name"] == own["service"]["spec"]["name"] == "web"
        assert await query(stage, viewer, "services", command="names") == ["web"]

    run(tmp_path, monkeypatch, test)


def test_managers_serve_all_fast_path_commands() -> None:
    assert {*options._FAST_PATH_COMMANDS, "names"} == set(READS)


def test_rejected_queries_fall_back_to_the_client(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def test(stage: Stage) -> None:
        assert await query(stage, stage.admin) is not None
        assert await query(stage, stage.admin, "nope", command="service.inspect") is None
        assert await query(stage, stage.admin, command="nope") is None
        stranger = stage.identities.credentials(stage.admin.identity.role, "stranger")
        assert await query(stage, stranger) is None
        # Timestamps are shown in the user's time zone, so the client must render them.
        assert await query(stage, stage.admin, command="node.ls") is not None
        node: Any = minimal_instance(Node)
        drained = replace(node, id=NodeId("w1"), name="w1", jobs_end_at_ns=1)
        await stage.node.store.update(lambda tx: tx.create(drained))
        assert await query(stage, stage.admin, command="node.ls") is None
        # A list that is long enough to block the manager.
        monkeypatch.setattr(tables, "LIMITS", {Service: 0})
        assert await query(stage, stage.admin) is None

    run(tmp_path, monkeypatch, test)


@pytest.mark.slow
def test_cached_connection_is_invalidated_by_configuration_change(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def test(stage: Stage) -> None:
        assert await query(stage, stage.admin) is not None
        request = {"command": "service.ls"}
        assert fastpath.query(request, ClusterOptions(context="lab")) is None
        (tmp_path / "home/default").mkdir(parents=True)
        (tmp_path / "home/default/cluster.json").write_text(json.dumps({}))
        assert await asyncio.to_thread(fastpath.query, request, TARGET, TIMEOUT_MS) is None

    run(tmp_path, monkeypatch, test)


@pytest.mark.slow
def test_unreachable_managers_are_skipped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(stage: Stage) -> None:
        access = Access(("127.0.0.1:1", stage.control), str(stage.admin.directory))
        fastpath.cache_connection(TARGET, access)
        request = {"command": "service.ls"}
        assert await asyncio.to_thread(fastpath.query, request, TARGET, TIMEOUT_MS) is not None

    run(tmp_path, monkeypatch, test)
