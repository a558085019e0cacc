"""Prompts on the terminal."""

from __future__ import annotations

import asyncio
import signal
import sys
from unittest import mock

import pytest

from skep.cli.terminal import prompt


def test_first_interrupt_ends_a_prompt_in_an_event_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    def read_line() -> str:
        signal.raise_signal(signal.SIGINT)
        return "y\n"

    async def ask() -> None:
        handler = signal.getsignal(signal.SIGINT)
        with pytest.raises(KeyboardInterrupt):
            prompt.is_confirmed("Remove it?")
        assert signal.getsignal(signal.SIGINT) == handler

    monkeypatch.setattr(sys, "stdin", mock.Mock(readline=read_line))
    asyncio.run(ask())
