"""Fixtures shared by the unit tests."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from skep.domain.identity import current_caller
from tests.support.inprocess import InProcessCluster
from tests.support.inprocess.shell import Shell


@pytest.fixture(autouse=True)
def _forget_caller() -> Iterator[None]:
    """Keep a caller that one test sets from making the calls of later tests."""
    yield
    current_caller.set(None)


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
