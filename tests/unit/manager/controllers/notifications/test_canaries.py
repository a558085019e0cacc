"""A release that waits for a user is reported, because nobody may be watching its deploy."""

from __future__ import annotations

from skep.cli.errors import Exit
from tests.support.inbox import Inbox
from tests.support.inprocess.canaries import CANARY, write
from tests.support.inprocess.shell import Shell


def test_paused_release_is_notified_and_resumed(shell: Shell, inbox: Inbox) -> None:
    shell.skep(f"stack deploy {write(shell, 'v1', CANARY % '')}")
    shell.skep(f"stack deploy {write(shell, 'v2', CANARY % '')}")
    shell.cluster.advance(30)
    assert inbox.titles() == ["Release of service shop_api is paused for a lack of evidence"]
    assert shell.skep("service update --detach shop_api") == 0
    assert "resuming its update" in shell.err
    shell.skep("why service/shop_api")
    assert "paused" not in shell.out
    assert shell.skep("service wait shop_api") == Exit.NO_EVIDENCE
    assert shell.skep("service approve shop_api") == 0
    shell.cluster.advance(120)
    assert inbox.titles()[-1] == "Release of service shop_api is no longer paused"
