"""Tests that the client examples run unmodified."""

from __future__ import annotations

import asyncio
import importlib.util
import re
from pathlib import Path
from typing import Any

import pytest

from skep import client
from skep.client import InvalidArgument, connect, sync
from skep.domain.rows.objects import Service
from skep.domain.spec.service import RunSpec, ServiceSpec, TaskSpec
from tests.support.inprocess import ADDRESSES, Exit, Hold, InProcessCluster

pytestmark = pytest.mark.slow


EXAMPLES = Path(__file__).parents[3] / "examples"
SPEC = ServiceSpec(name="web", task=TaskSpec(run=RunSpec(command=("serve",))), replicas=2)


def load(name: str) -> Any:
    spec = importlib.util.spec_from_file_location(f"{name}_example", EXAMPLES / f"{name}.py")
    assert spec is not None
    assert spec.loader is not None
    example = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(example)
    return example


def test_sdk_example(cluster: InProcessCluster, capsys: pytest.CaptureFixture[str]) -> None:
    example = load("sdk")

    async def main() -> None:
        async with connect(ADDRESSES, env=cluster.env) as sdk:
            await example.deploy_scale_remove(sdk)

    asyncio.run(main())
    out = capsys.readouterr().out
    assert "scaled to 3/3" in out
    assert "sdk-example.3 on w3 at 127.32.16.3" in out
    assert out.endswith("removed\n")
    assert cluster.all(Service) == []


def test_deploy_example(
    cluster: InProcessCluster,
    capsys: pytest.CaptureFixture[str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    example = load("deploy")
    monkeypatch.setenv("PROGRAM", "serve")
    file = tmp_path / "shop.yaml"
    file.write_text("services: {web: {command: $PROGRAM}}")
    with sync.connect(ADDRESSES, env=cluster.env) as sdk:
        assert example.deploy(sdk, str(file))
        cluster.agents.script(None, Hold(), command="crash")
        monkeypatch.setenv("PROGRAM", "crash")
        assert not example.deploy(sdk, str(file), timeout_s=5)
        row = cluster.service("shop_web")
        assert row.spec.task.run.args == ("serve",)
    out = capsys.readouterr().out
    assert out.startswith("shop: deploying revision 1\nshop: running\nshop: deploying revision 2\n")
    assert "not updated after 5 s: shop_web" in out
    assert out.endswith("shop: rolling back as revision 3\n")


def test_deploy_file_errors_include_source_location(
    cluster: InProcessCluster, tmp_path: Path
) -> None:
    file = tmp_path / "shop.yaml"
    with sync.connect(ADDRESSES, env=cluster.env) as sdk:
        with pytest.raises(InvalidArgument, match="No such file"):
            sdk.stacks.deploy_file(file)
        file.write_text("services:\n  web: {comand: x}\n  db: {imag: y}\n")
        with pytest.raises(InvalidArgument, match=r"^\S*shop.yaml:2:9: .*\n\S*shop.yaml:3:8: .*$"):
            sdk.stacks.deploy_file(file)
        file.write_text("services:\n  web: {command: x, ports: ['80:80']}\n")
        sdk.stacks.deploy_file(file, name="one")
        with pytest.raises(client.AlreadyExists, match=r"shop.yaml:2:.*already published"):
            sdk.stacks.deploy_file(file, name="two")


def test_release_example(cluster: InProcessCluster, capsys: pytest.CaptureFixture[str]) -> None:
    example = load("release")
    with sync.connect(ADDRESSES, env=cluster.env) as sdk:
        sdk.services.create(SPEC)
        assert example.release(sdk, "web", "web:2")
        assert sdk.services.get("web").service.spec.task.run.image == "web:2"
    out = capsys.readouterr().out
    assert (
        out
        == "web: revision 2 uses web:2\n  2/2 updating\n  2/2 completed\nweb: web:2 is running\n"
    )


def test_release_example_prints_problems(
    cluster: InProcessCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    cluster.agents.script("web", Exit(1, error="exit 1"), slot=1)
    with sync.connect(ADDRESSES, env=cluster.env) as sdk:
        sdk.services.create(SPEC)
        load("release").ProgressPrinter()((sdk.services.get("web"),))
    assert capsys.readouterr().out == "  1/2 idle exit 1\n"


def test_release_example_reports_rollback(
    cluster: InProcessCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    example = load("release")
    cluster.agents.script("web", Exit(1, error="exit 1"), revision=2)
    with sync.connect(ADDRESSES, env=cluster.env) as sdk:
        sdk.services.create(SPEC)
        assert not example.release(sdk, "web", "web:2")
    out = capsys.readouterr().out
    assert out.startswith("web: revision 2 uses web:2\n")
    assert re.search(
        r"^web: .*task web\.1 .*: exit 1.*; rolled back from revision 2", out, re.MULTILINE
    )
