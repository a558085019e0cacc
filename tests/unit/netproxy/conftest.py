"""Shared fixtures for the netproxy tests."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from skep.netproxy.relay.adapters import reserved_ports
from tests.support import forked


@pytest.fixture(scope="module")
def forked_parts() -> Iterator[None]:
    """Fork the relay workers and DNS processes instead of starting them from scratch.

    Python startup would account for most of their CPU time. Tests of the processes themselves still
    start real ones.
    """
    forked.ensure_server()
    with forked.forking_for_netproxy():
        yield


@pytest.fixture
def no_predecessor(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without root, a new netproxy briefly attributes its user's sockets to its predecessor."""
    monkeypatch.setattr(reserved_ports, "REPLACED_S", 0.0)
