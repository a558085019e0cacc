"""Tests for validating, planning and rolling back stack files in the web UI."""

from __future__ import annotations

import asyncio
from base64 import b64encode
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from skep import client
from skep.client import Cluster
from skep.domain.base import replace
from skep.domain.rows.nodes import Node
from skep.domain.spec.service import DOCKER, PROCESS
from skep.ui import details
from skep.ui.adapters.server import STATIC_DIR
from skep.ui.calls import BadRequest, Problem
from skep.ui.changes import plan_or_apply
from skep.ui.stacks import read, write
from tests.support.inprocess import ADDRESSES, InProcessCluster
from tests.support.ui import plan_and_apply

WEB = """\
name: shop
services:
  web:
    image: web:1
    x-engine: docker
    command: serve --port 80
    deploy: {replicas: 2}
    configs: [rules]
configs:
  rules: {file: ./rules.conf}
"""


def deploy_params(text: str = WEB, rules: str = "a", **extra: object) -> dict[str, object]:
    return {"file": text, "files": {"rules.conf": b64encode(rules.encode()).decode()}, **extra}


def problems_of(params: dict[str, object]) -> tuple[Problem, ...]:
    with pytest.raises(BadRequest) as caught:
        read(params, PROCESS)
    return caught.value.problems


@pytest.mark.parametrize("path", sorted(STATIC_DIR.glob("*.yaml")), ids=lambda path: path.stem)
def test_example_files_are_valid(path: Path) -> None:
    stack, warnings = read({"file": path.read_text()}, DOCKER)
    assert not warnings
    assert stack.spec.services


def test_errors_include_line_numbers() -> None:
    web = "  web:\n    command: x\n    portz: [1]\n"
    text = f"services:\n{web}  api:\n    command: y\n    deploy: {{replicas: -1}}\n"
    first, second = problems_of({"file": text, "name": "shop"})
    assert (first.line, first.column) == (4, 5)
    assert "portz" in first.text
    assert second.line == 7
    assert "stack.yml" not in first.text + second.text


def test_secondary_locations_are_shown_as_line_numbers() -> None:
    port = "command: x, ports: ['80:80']"
    [problem] = problems_of({"file": f"name: a\nservices:\n  b: {{{port}}}\n  c: {{{port}}}\n"})
    assert problem.line == 4
    assert problem.text.startswith("port 80 is already published at line 3; ")


def test_referenced_files_come_only_from_uploads() -> None:
    [missing] = problems_of({"file": WEB})
    assert missing.line == 10
    assert './rules.conf: file not uploaded; add it with "Open files"' in missing.text
    text = WEB.replace("./rules.conf", "/etc/passwd")
    [outside] = problems_of(deploy_params(text))
    assert "file not uploaded" in outside.text


def test_variables_come_only_from_uploaded_env_file(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SECRET_OF_THE_SERVER", "leaked")
    text = "name: a\nservices: {b: {command: 'run ${SECRET_OF_THE_SERVER}${OWN}'}}\n"
    stack, warnings = read(
        {"file": text, "files": {".env": b64encode(b"OWN=mine").decode()}}, PROCESS
    )
    assert stack.spec.services[0].task.run.args == ("run", "mine")
    assert "SECRET_OF_THE_SERVER" in warnings[0].text


def test_paths_on_nodes_must_be_absolute() -> None:
    text = "name: a\nservices:\n  b: {command: x, working_dir: ./src}\n"
    [problem] = problems_of({"file": text})
    assert problem.line == 3
    assert "relative path './src' cannot be resolved" in problem.text


def test_written_file_round_trips_with_literal_blocks() -> None:
    script = "    command:\n    - sh\n    - -c\n    - |\n      one\n      two\n"
    text = f"name: a\nservices:\n  b:\n{script}"
    stack, _ = read({"file": text}, PROCESS)
    written = write(stack.spec)
    assert written.startswith(text)
    assert read({"file": written}, PROCESS)[0].spec == stack.spec


def run(cluster: InProcessCluster, script: Callable[[Cluster], Awaitable[None]]) -> None:
    async def go() -> None:
        async with client.connect(ADDRESSES, env=cluster.env) as sdk:
            await script(sdk)

    asyncio.run(go())


async def plan(sdk: Cluster, params: dict[str, object]) -> tuple[Any, list[tuple[str, str, Any]]]:
    result: Any = await plan_or_apply(sdk, "deploy", params)
    services = [
        (service.name, service.what, service.lines) for service in result["details"]["services"]
    ]
    return result, services


@pytest.mark.slow
def test_deploy_plan_compares_with_running_stack(cluster: InProcessCluster) -> None:
    async def script(sdk: Cluster) -> None:
        result, services = await plan(sdk, deploy_params())
        assert services == [("shop_web", "new", ())]
        assert result["command"] == "skep stack deploy -c stack.yml shop"
        await plan_or_apply(sdk, "deploy", deploy_params(is_confirmed=True))
        result, services = await plan(sdk, deploy_params())
        assert services == [("shop_web", "unchanged", ())]
        assert result["effects"] == ("no service will change",)
        changed = WEB.replace("80", "81").replace("replicas: 2", "replicas: 3")
        _, services = await plan(sdk, deploy_params(changed, rules="b"))
        [(_, what, lines)] = services
        assert what == "changed"
        assert "- command: serve --port 80" in lines
        assert "+ deploy.replicas: 3" in lines
        assert any(line.startswith("+ configs") for line in lines)

    run(cluster, script)


def test_images_need_a_node_that_runs_containers(cluster: InProcessCluster) -> None:
    for node in cluster.all(Node):
        cluster.put(node, description=replace(node.description, engines=("process",)))

    async def script(sdk: Cluster) -> None:
        text = "name: a\nservices: {b: {image: busybox, command: id}}\n"
        with pytest.raises(BadRequest) as caught:
            await plan(sdk, {"file": text})
        (problem,) = caught.value.problems
        assert (problem.line, problem.column) == (2, 23)
        assert "no node has one" in problem.text

    run(cluster, script)


def test_plan_lists_services_missing_from_file(cluster: InProcessCluster) -> None:
    async def script(sdk: Cluster) -> None:
        await plan_or_apply(sdk, "deploy", deploy_params(is_confirmed=True))
        new_file = "name: shop\nservices: {api: {command: x}}\n"
        result, services = await plan(sdk, {"file": new_file})
        assert [service[:2] for service in services] == [("shop_api", "new"), ("shop_web", "kept")]
        assert not result["is_dangerous"]
        result, services = await plan(sdk, {"file": new_file, "prune": True})
        assert services[1][1] == "removed"
        assert result["is_dangerous"]

    run(cluster, script)


@pytest.mark.slow
def test_stack_rollback_restores_all_services(cluster: InProcessCluster) -> None:
    text = """\
name: shop
services:
  web: {command: serve, image: web, x-engine: docker, configs: [note]}
  db: {command: store}
configs: {note: {content: a}}
"""

    async def script(sdk: Cluster) -> None:
        await plan_or_apply(sdk, "deploy", {"file": text, "is_confirmed": True})
        later = text.replace("serve", "crash").replace("db", "api")
        await sdk.stacks.wait("shop", timeout_s=60)
        await plan_and_apply(sdk, "deploy", file=later, prune=True)
        await sdk.stacks.wait("shop", timeout_s=60)
        page = await details.stack(sdk, {"ref": "shop"})
        assert (page.revision, page.findings) == (2, ())
        assert [
            (revision.number, revision.what, revision.can_return) for revision in page.revisions
        ] == [
            (2, "shop_web: command; shop_api added; shop_db removed", False),
            (1, "created with 2 services", True),
        ]
        result: Any = await plan_or_apply(sdk, "rollback-stack", {"ref": "shop", "revision": 1})
        assert result["command"] == "skep rollback -p shop --to 1"
        assert result["is_dangerous"]
        assert result["effects"] == (
            "the rollback of shop will restore revision 1 and undo revision 2; "
            "volume data is not affected",
            "shop_db will be created",
            "shop_web will be updated and its tasks replaced",
            "shop_api will be removed and its tasks stopped",
            "warning: this will interrupt shop_web",
        )
        assert result["details"]["lines"] == ["shop_web:", "- command: crash", "+ command: serve"]
        await plan_and_apply(sdk, "rollback-stack", ref="shop")
        await sdk.stacks.wait("shop", timeout_s=60)
        names = [view.service.name for view in await sdk.services.list()]
        assert names == ["shop_db", "shop_web"]
        with pytest.raises(
            BadRequest, match="9 of stack 'shop' not found; available revisions: 3, 2, 1"
        ):
            await plan_or_apply(sdk, "rollback-stack", {"ref": "shop", "revision": 9})

    run(cluster, script)
