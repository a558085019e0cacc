"""Runs the pages whose commands require one machine."""

from __future__ import annotations

import pytest

from tests.pages import text
from tests.pages.leftout import reason
from tests.pages.player import Player
from tests.pages.scenes import HOST, ONE_MACHINE
from tests.pages.shell import Shell
from tests.support.docs import PAGE_PATHS
from tests.support.testmachines import PAGES_DIR, PROGRAM, clean


def shell_on(machine: str) -> Shell:
    """Open a root shell on a test machine."""
    return Shell((PROGRAM, "in", machine), directory=PAGES_DIR)


@pytest.mark.usefixtures("machines")
@pytest.mark.parametrize("page", ONE_MACHINE)
def test_single_machine_page(page: str) -> None:
    clean(HOST)
    shell = shell_on(HOST)
    player = Player(ONE_MACHINE[page], shell, lambda command: bool(reason(page, command)))
    try:
        player.play(text.read(PAGE_PATHS[page]))
    finally:
        shell.close()
    assert not player.problems, "\n".join(player.problems)
    assert not player.unused()
