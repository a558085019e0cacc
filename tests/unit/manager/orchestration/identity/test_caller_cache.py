"""The cache of accepted callers forgets old connections."""

from __future__ import annotations

from skep.domain.base import SECOND_NS, replace
from skep.manager.orchestration.identity.authorizer import CALLER_CACHE_AGE_NS, Authorizer
from skep.runtime.env import Env
from tests.support.simulated import in_simulation
from tests.unit.manager.orchestration.identity.callers import CLUSTER, MANAGER, ROWS, Manager


def test_cache_holds_only_recent_connections() -> None:
    async def body(env: Env) -> None:
        store = Manager(*ROWS).store
        authorizer = Authorizer(env, store, CLUSTER)
        valid = replace(MANAGER, expires_at_ns=env.wall() + 10 * CALLER_CACHE_AGE_NS)
        sizes = []
        for port in range(6):
            authorizer.check_valid(replace(valid, address=f"10.0.0.1:{port}"))
            sizes.append(len(authorizer._valid_until))
            await env.clock.sleep(0.4 * CALLER_CACHE_AGE_NS / SECOND_NS)
        assert sizes == [1, 2, 3, 1, 2, 3]

    in_simulation(body)
