"""Checks which notifications a cluster sends as time passes."""

from __future__ import annotations

from tests.support.inbox import Inbox
from tests.support.inprocess.shell import Shell


def expect(shell: Shell, inbox: Inbox, seconds: float, *titles: str) -> str:
    """Advance the time, check the titles of the new messages, and return their text."""
    shell.cluster.advance(seconds)
    text = "\n".join(f"{message.title}\n{message.body}" for message in inbox.messages["webhook"])
    assert inbox.titles() == list(titles), text
    assert "canary" not in text
    inbox.messages.clear()
    return text
