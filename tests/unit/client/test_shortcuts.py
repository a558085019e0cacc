"""Tests for the client's shortcuts: default address, `services.run` and readable events."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from skep import client
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import DOCKER, PROCESS
from tests.support.inprocess import ADDRESSES, InProcessCluster


def test_connect_without_address_uses_cli_context(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("SKEP_CONFIG", str(tmp_path / "config.json"))
    monkeypatch.setenv("SKEP_HOME", str(tmp_path))
    with pytest.raises(client.Unavailable, match="skep local up"):
        client.connect(env=cluster.env)
    monkeypatch.setenv("SKEP_ADDRESS", ",".join(ADDRESSES))
    sdk = client.connect(env=cluster.env)
    assert sdk.manager_address in ADDRESSES


def test_run_creates_service_from_keyword_arguments(cluster: InProcessCluster) -> None:
    async def script() -> None:
        sdk = client.connect(ADDRESSES, env=cluster.env)
        ports, variables = {8080: 80}, {"LEVEL": "info"}
        service = await sdk.services.run("web", image="nginx", replicas=3, ports=ports)
        assert (service.spec.replicas, service.spec.task.engine) == (3, DOCKER)
        assert [(port.published, port.target) for port in service.spec.ports] == [(8080, 80)]
        service = await sdk.services.run("tick", command=["./tick"], env=variables)
        assert (service.spec.task.engine, service.spec.task.run.command) == (PROCESS, ("./tick",))
        assert dict(service.spec.task.run.env) == variables

    asyncio.run(script())


def test_task_crash_produces_one_event(cluster: InProcessCluster) -> None:
    async def script() -> None:
        sdk = client.connect(ADDRESSES, env=cluster.env)
        await sdk.services.run("tick", command=["./tick"])
        events = sdk.events()
        first = asyncio.ensure_future(anext(events))
        await cluster.transport.stream(0)
        cluster.report(cluster.task("tick.1"), TaskState.FAILED, error="exit (3)")
        change = await asyncio.wait_for(first, 10)
        assert (change.service, change.is_failure) == ("tick", True)
        assert "exit (3)" in change.message
        await events.aclose()

    asyncio.run(script())
