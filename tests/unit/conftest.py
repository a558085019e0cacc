"""Fixtures shared by the unit tests."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.inprocess import InProcessCluster
from tests.support.inprocess.shell import Shell


@pytest.fixture
def cluster() -> Iterator[InProcessCluster]:
    """A real manager with three scripted workers. It starts on first use."""
    with closing(InProcessCluster()) as in_process:
        yield in_process


@pytest.fixture
def shell(
    cluster: InProcessCluster,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> Shell:
    """A terminal whose `skep` commands use `cluster`."""
    return Shell(cluster, tmp_path, monkeypatch, capsys)
