"""Commands warn about the nodes that a global service omits because they cannot encrypt."""

from __future__ import annotations

import pytest

from skep.domain.base import pairs, replace
from skep.domain.rows.nodes import ENCRYPTION_ATTRIBUTE, as_unavailable
from tests.support.inprocess import Exit, Run
from tests.support.inprocess.shell import Shell

REASON = "UDP port 51820 is in use"
WARNING = f"warning: shop_web cannot use its encrypted network on 1 node: on w2, {REASON}"


@pytest.fixture(autouse=True)
def _nodes(shell: Shell) -> None:
    shell.cluster.agents.script(None, Run())
    for name in ("w1", "w2", "w3"):
        report(shell, name, "")


def report(shell: Shell, name: str, reason: str) -> None:
    node = shell.cluster.node(name)
    support = (
        as_unavailable(ENCRYPTION_ATTRIBUTE, reason)
        if reason
        else ((ENCRYPTION_ATTRIBUTE, "wireguard"),)
    )
    attributes = pairs((*node.description.attributes, *support))
    description = replace(node.description, plane="kernel", attributes=attributes)
    shell.cluster.put(node, description=description)


def deploy(shell: Shell, settings: str, network: str = "driver_opts: {encrypted: ''}") -> None:
    service = f"web: {{command: web, networks: [back], deploy: {{{settings}}}}}"
    path = shell.file(f"services: {{{service}}}\nnetworks: {{back: {{{network}}}}}")
    assert shell.skep(f"stack deploy shop -c {path}") == 0, shell.err


@pytest.mark.slow
def test_deploy_update_and_rollback_succeed_with_a_warning(shell: Shell) -> None:
    report(shell, "w2", REASON)
    deploy(shell, "mode: global")
    assert WARNING in shell.err
    for line in ("service update shop_web --env-add A=1", "service rollback shop_web"):
        assert shell.skep(line) == 0, shell.err
        assert WARNING in shell.err


def test_global_job_gets_a_warning(shell: Shell) -> None:
    report(shell, "w2", REASON)
    shell.cluster.agents.script("shop_web", Exit(0, after_s=1.0))
    deploy(shell, "mode: global-job")
    assert WARNING in shell.err


def test_running_tasks_are_retained(shell: Shell) -> None:
    deploy(shell, "mode: global")
    before = {task.id for task in shell.cluster.tasks("shop_web")}
    report(shell, "w2", REASON)
    deploy(shell, "mode: global")
    assert WARNING in shell.err
    assert {task.id for task in shell.cluster.tasks("shop_web") if task.is_wanted} == before


@pytest.mark.slow
@pytest.mark.parametrize(
    "arguments",
    [
        ("replicas: 3",),
        ("mode: global", ""),
        ("mode: global, placement: {constraints: [node.hostname!=w2]}",),
    ],
)
def test_unaffected_service_gets_no_warning(shell: Shell, arguments: tuple[str, ...]) -> None:
    report(shell, "w2", REASON)
    deploy(shell, *arguments)
    assert REASON not in shell.err
