"""Tests for the extra certificate chain that a manager serves with its own certificate."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest.mock import Mock

from skep.manager.database.store.store import Store
from skep.manager.server.adapters.authority import watch_ca
from skep.runtime.env import Env
from tests.support.identities import Identities
from tests.support.simulated import in_simulation
from tests.unit.manager.fake_raft import FakeRaft


def test_manager_restored_from_snapshot_serves_ca_chain(tmp_path: Path) -> None:
    """Nodes that join through this manager need the chain."""
    identities = Identities(tmp_path)

    async def body(env: Env) -> None:
        leader, joined = Store(env), Store(env)
        FakeRaft(leader)
        await leader.update(lambda tx: tx.create(identities.authority))
        credentials: Any = Mock(directory=tmp_path)
        watch_ca(joined, identities.cluster_id, credentials)
        loading = joined.start_loading()
        for chunk in leader.snapshot():
            loading.add(chunk)
        loading.finish(5)
        credentials.set_extra_chain.assert_called_once_with(identities.authority.served_chain)

    in_simulation(body)
