"""Stack files on the page: errors at their lines, and what a deployment would change."""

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
from skep.ui import reads
from skep.ui.adapters.server import PAGE
from skep.ui.calls import Problem, Wrong
from skep.ui.changes import change
from skep.ui.stacks import read, write
from tests.support.inprocess import ADDRESSES, InProcessCluster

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


def given(text: str = WEB, rules: str = "a", **more: object) -> dict[str, object]:
    return {"file": text, "files": {"rules.conf": b64encode(rules.encode()).decode()}, **more}


def problems_of(of: dict[str, object]) -> tuple[Problem, ...]:
    with pytest.raises(Wrong) as caught:
        read(of, PROCESS)
    return caught.value.problems


@pytest.mark.parametrize("path", sorted(PAGE.glob("*.yaml")), ids=lambda path: path.stem)
def test_files_to_begin_with_are_in_order(path: Path) -> None:
    stack, warnings = read({"file": path.read_text()}, DOCKER)
    assert not warnings
    assert stack.spec.services


def test_errors_have_their_lines() -> None:
    web = "  web:\n    command: x\n    portz: [1]\n"
    text = f"services:\n{web}  api:\n    command: y\n    deploy: {{replicas: -1}}\n"
    first, second = problems_of({"file": text, "name": "shop"})
    assert (first.line, first.column) == (4, 5)
    assert "portz" in first.text
    assert second.line == 7
    assert "stack.yml" not in first.text + second.text


def test_other_lines_are_named_as_such() -> None:
    port = "command: x, ports: ['80:80']"
    [found] = problems_of({"file": f"name: a\nservices:\n  b: {{{port}}}\n  c: {{{port}}}\n"})
    assert found.line == 4
    assert found.text.startswith("port 80 is already published at line 3; ")


def test_files_beside_it_come_from_the_page_alone() -> None:
    [missing] = problems_of({"file": WEB})
    assert missing.line == 10
    assert "./rules.conf: add this file to the page as well" in missing.text
    text = WEB.replace("./rules.conf", "/etc/passwd")
    [other] = problems_of(given(text))
    assert "add this file to the page" in other.text


def test_variables_come_from_the_page_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SECRET_OF_THE_SERVER", "leaked")
    text = "name: a\nservices: {b: {command: 'run ${SECRET_OF_THE_SERVER}${OWN}'}}\n"
    stack, warnings = read(
        {"file": text, "files": {".env": b64encode(b"OWN=mine").decode()}}, PROCESS
    )
    assert stack.spec.services[0].task.run.args == ("run", "mine")
    assert "SECRET_OF_THE_SERVER" in warnings[0].text


def test_paths_on_nodes_must_be_absolute() -> None:
    text = "name: a\nservices:\n  b: {command: x, working_dir: ./src}\n"
    [found] = problems_of({"file": text})
    assert found.line == 3
    assert "'./src' is a path beside this file" in found.text


def test_a_written_file_means_the_same_and_has_texts_line_by_line() -> None:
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


async def plan(sdk: Cluster, of: dict[str, object]) -> tuple[Any, list[tuple[str, str, Any]]]:
    found: Any = await change(sdk, "deploy", of)
    services = [(each.name, each.what, each.lines) for each in found["details"]["services"]]
    return found, services


def test_a_deployment_is_compared_with_what_runs(cluster: InProcessCluster) -> None:
    async def script(sdk: Cluster) -> None:
        found, services = await plan(sdk, given())
        assert services == [("shop_web", "new", ())]
        assert found["command"] == "skep stack deploy -c stack.yml shop"
        await change(sdk, "deploy", given(is_confirmed=True))
        found, services = await plan(sdk, given())
        assert services == [("shop_web", "unchanged", ())]
        assert found["effects"] == ("no service will change",)
        changed = WEB.replace("80", "81").replace("replicas: 2", "replicas: 3")
        _, services = await plan(sdk, given(changed, rules="b"))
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
        with pytest.raises(Wrong) as caught:
            await plan(sdk, {"file": text})
        (problem,) = caught.value.problems
        assert (problem.line, problem.column) == (2, 23)
        assert "no node has one" in problem.text

    run(cluster, script)


def test_services_that_the_file_no_longer_has_are_named(cluster: InProcessCluster) -> None:
    async def script(sdk: Cluster) -> None:
        await change(sdk, "deploy", given(is_confirmed=True))
        other = "name: shop\nservices: {api: {command: x}}\n"
        found, services = await plan(sdk, {"file": other})
        assert [each[:2] for each in services] == [("shop_api", "new"), ("shop_web", "kept")]
        assert not found["is_dangerous"]
        found, services = await plan(sdk, {"file": other, "is_prune": True})
        assert services[1][1] == "removed"
        assert found["is_dangerous"]

    run(cluster, script)


def test_a_stack_goes_back_as_a_whole(cluster: InProcessCluster) -> None:
    text = """\
name: shop
services:
  web: {command: serve, image: web, x-engine: docker, configs: [note]}
  db: {command: store}
configs: {note: {content: a}}
"""

    async def script(sdk: Cluster) -> None:
        await change(sdk, "deploy", {"file": text, "is_confirmed": True})
        later = text.replace("serve", "crash").replace("db", "api")
        await change(sdk, "deploy", {"file": later, "is_prune": True, "is_confirmed": True})
        await sdk.stacks.wait("shop", timeout_s=60)
        page = await reads.stack(sdk, {"ref": "shop"})
        assert (page.revision, page.can_deploy, page.story.is_well) == (2, True, True)
        assert [(each.number, each.what, each.can_return) for each in page.revisions] == [
            (2, "shop_web: command; shop_api added; shop_db removed", False),
            (1, "", True),
        ]
        found: Any = await change(sdk, "rollback-stack", {"ref": "shop", "revision": 1})
        assert found["command"] == "skep stack rollback shop --to 1"
        assert found["is_dangerous"]
        assert found["effects"] == (
            "shop will be as revision 1 was; data in volumes stays as it is",
            "shop_db will be created",
            "shop_web will be updated: its tasks are replaced",
            "shop_api will be removed, with all tasks",
            "shop_web:",
            "- command: crash",
            "+ command: serve",
        )
        await change(sdk, "rollback-stack", {"ref": "shop", "is_confirmed": True})
        await sdk.stacks.wait("shop", timeout_s=60)
        names = [view.service.name for view in await sdk.services.list()]
        assert names == ["shop_db", "shop_web"]
        with pytest.raises(Wrong, match="revision 9 isn't kept; there are 3, 2, 1"):
            await change(sdk, "rollback-stack", {"ref": "shop", "revision": 9})

    run(cluster, script)
