"""Tests for the command that applies a role change."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from skep.discovery.layout import MANAGER, Layout
from skep.domain.rows.nodes import NodeRole
from skep.worker.adapters.membership import _set_role

pytestmark = [pytest.mark.slow, pytest.mark.process]


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Layout:
    """Return the layout of a machine with a manager's files but no agent configuration."""
    monkeypatch.setenv("SKEP_ROOT", str(tmp_path))
    layout = Layout(str(tmp_path))
    layout.config.mkdir(parents=True)
    layout.manager_state.mkdir(parents=True)
    layout.config_file(MANAGER).write_text("{}")
    return layout


def test_agent_removes_the_manager_and_reports_a_failed_promotion(machine: Layout) -> None:
    assert asyncio.run(_set_role(NodeRole.WORKER)) == ""
    assert not machine.config_file(MANAGER).exists()
    assert not machine.manager_state.exists()
    assert "skep join --help" in asyncio.run(_set_role(NodeRole.MANAGER))
