"""The certificates that a manager shows beside its own."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest.mock import Mock

from skep.manager.adapters.authority import watch_ca
from skep.manager.store.store import Store
from skep.runtime.env import Env
from tests.support.identities import Identities
from tests.support.simulated import in_simulation
from tests.unit.manager.fake_raft import FakeRaft


def test_a_manager_that_gets_the_database_as_a_snapshot_shows_the_authority(tmp_path: Path) -> None:
    """Machines that join through it ask for that."""
    made = Identities(tmp_path)

    async def body(env: Env) -> None:
        leader, joined = Store(env), Store(env)
        FakeRaft(leader)
        await leader.update(lambda tx: tx.create(made.authority))
        credentials: Any = Mock(folder=tmp_path)
        watch_ca(joined, made.cluster_id, credentials)
        loading = joined.start_loading()
        for piece in leader.snapshot():
            loading.add(piece)
        loading.finish(5)
        credentials.set_extra_chain.assert_called_once_with(made.authority.served_chain)

    in_simulation(body)
