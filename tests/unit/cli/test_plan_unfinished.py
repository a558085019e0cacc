"""Plans that repeat a deploy which is still in progress."""

from __future__ import annotations

import pytest

from tests.support.inprocess.agents import Exit, Hold
from tests.support.inprocess.shell import Shell, succeed

STACK = "services: {web: {command: serve, depends_on: [db]}, db: {command: db}}"


@pytest.mark.slow
def test_plan_of_a_preview_includes_the_services_that_are_waiting(shell: Shell) -> None:
    shell.cluster.agents.script("shop-pr_db", Hold())
    flags = f"-f {shell.file(STACK)} --preview pr"
    assert shell.skep(f"stack deploy -d {flags} shop") == 0, shell.err
    assert shell.skep(f"plan -p shop {flags}") == 8, shell.err
    assert shell.out.splitlines()[-1].split()[:2] == ["web", "create"]


@pytest.mark.slow
def test_plan_has_no_changes_after_an_automatic_rollback(shell: Shell) -> None:
    flags = f"-p shop -f {shell.file(STACK)}"
    succeed(shell, f"up {flags}")
    shell.cluster.agents.script("shop_web", Exit(1), command="crash")
    shell.file(
        STACK.replace("serve,", "crash, deploy: {update_config: {failure_action: rollback}},")
    )
    assert shell.skep(f"up {flags}") == 6, shell.err
    shell.file(STACK)
    succeed(shell, f"plan {flags}")
    assert "nothing would change" in shell.err


@pytest.mark.slow
def test_plan_explains_a_revision_that_changes_no_service(shell: Shell) -> None:
    flags = f"-p shop -f {shell.file(STACK)}"
    succeed(shell, f"up {flags}")
    shell.file(STACK.replace(", depends_on: [db]", ""))
    assert shell.skep(f"plan {flags}") == 8, shell.err
    assert "no service would change, but" in shell.err
