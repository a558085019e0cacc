"""A cluster with one channel, whose deliveries are recorded."""

from __future__ import annotations

import pytest

from skep.manager.controllers.notifications.adapters import sender
from tests.support.inbox import URL, Inbox
from tests.support.inprocess.shell import Shell


@pytest.fixture
def inbox(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> Inbox:
    """The deliveries to all channels. The channel "webhook" exists."""
    inbox = Inbox()
    monkeypatch.setattr(sender, "send", inbox.send)
    assert shell.skep(f"notify add {URL}") == 0, shell.err
    return inbox
