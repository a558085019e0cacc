"""Fixtures for scheduler tests."""

import pytest

from skep.domain import system_memory


@pytest.fixture(autouse=True)
def _no_default_system_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make all of a node's memory available, as the cases ported from Swarm assume."""
    monkeypatch.setattr(system_memory, "DEFAULT_SYSTEM_MEMORY_BYTES", 0)
