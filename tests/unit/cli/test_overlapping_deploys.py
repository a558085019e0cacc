"""Deploys and failures while a canary awaits promotion, as the CLI reports them."""

from __future__ import annotations

import json

import pytest

from skep.cli.errors import Exit
from tests.support.inprocess import agents
from tests.support.inprocess.shell import Shell

CANARY = {"deploy": {"update_config": {"x-canary": {"share": "25%"}}}}
SETTINGS: dict[str, dict[str, object]] = {"api": {**CANARY}, "web": {"depends_on": ["api", "db"]}}


def deploy(shell: Shell, **versions: str) -> int:
    services = {
        name: {"command": [version], **SETTINGS.get(name, {})} for name, version in versions.items()
    }
    return shell.skep(f"stack deploy -c {shell.file(json.dumps({'services': services}))} shop")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["shop_cache", "shop_db"])
def test_restart_long_after_a_deploy_does_not_fail_it(shell: Shell, name: str) -> None:
    assert deploy(shell, api="v1", db="v1", web="v1") == 0
    assert deploy(shell, api="v2", db="v1", web="v2", cache="v2") == 0
    shell.cluster.advance(310)
    shell.cluster.agents.script(name, agents.Exit(1))
    shell.cluster.advance(3)
    shell.cluster.agents.reset()
    assert shell.skep("service approve shop_api") == 0, shell.err
    assert "converged on revision 2" in shell.out + shell.err


@pytest.mark.slow
def test_added_service_that_stays_down_still_fails_its_deploy(shell: Shell) -> None:
    assert deploy(shell, api="v1") == 0
    assert deploy(shell, api="v2", cache="v2") == 0
    shell.cluster.agents.script("shop_cache", agents.Exit(1))
    shell.cluster.wait_until(lambda: shell.cluster.stack("shop").revision == 3)


def test_failed_hotfix_suggests_no_rollback_that_would_abort_the_canary(shell: Shell) -> None:
    shell.cluster.agents.script(None, agents.Exit(1), command="bad")
    for version in ("v1", "v2"):
        assert deploy(shell, api=version, db="v1") == 0
    assert deploy(shell, api="v2", db="bad") == Exit.ROLLED_BACK
    assert "rollback" not in shell.err
