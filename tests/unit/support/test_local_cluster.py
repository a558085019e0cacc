"""Tests for the isolation of a test's local cluster from the developer's settings."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.local_cluster import LocalCluster


def test_commands_do_not_inherit_the_selected_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("SKEP_ADDRESS", "SKEP_CONTEXT", "SKEP_IDENTITY", "SKEP_CONFIG"):
        monkeypatch.setenv(name, "production")

    environ = LocalCluster(tmp_path / "home").environ

    assert not {"SKEP_ADDRESS", "SKEP_CONTEXT", "SKEP_IDENTITY"} & environ.keys()
    assert Path(environ["SKEP_CONFIG"]).is_relative_to(tmp_path)
