"""The output and exit codes of commands during a manual canary release."""

from __future__ import annotations

import pytest

from skep.cli.errors import Exit
from tests.support.inprocess.shell import Shell


@pytest.fixture
def awaiting(shell: Shell) -> Shell:
    create = "service create --engine process --name web --replicas 2 --http a.org -- serve"
    assert shell.skep(create) == 0
    assert shell.skep("service update --canary-share 25 --image v2 web") == Exit.USAGE
    update = "service update --update-strategy canary --canary-share 25 --image v2 web"
    assert shell.skep(update) == 0
    assert "not released yet; awaiting promotion: web" in shell.out + shell.err
    return shell


def test_release_is_displayed_and_promoted(awaiting: Shell) -> None:
    for command in ("service ls --no-trunc", "service inspect --pretty web", "service why web"):
        awaiting.skep(command)
        assert "revision 2 receives 25% of requests" in awaiting.out
    assert "waiting to be updated" not in awaiting.out
    assert awaiting.skep("service scale web=5") == 0
    assert awaiting.skep("service promote --revision 1 web") == Exit.REFUSED
    assert awaiting.skep("service promote web") == 0
    assert "verdict: promoted by" in awaiting.err
    assert awaiting.skep("service abort web") == Exit.REFUSED


def test_abort_succeeds_but_fails_the_release(awaiting: Shell) -> None:
    assert awaiting.skep("service abort web") == 0
    assert awaiting.skep("service wait web") == Exit.ROLLED_BACK
    assert "aborted by" in awaiting.err
