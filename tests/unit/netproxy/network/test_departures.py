"""Connections to tasks that are gone are reset despite errors and task churn."""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Collection, Set
from pathlib import Path
from unittest.mock import Mock

from skep.domain.base import replace
from skep.domain.rows.objects import Attachment
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.kernel.adapters.open_connections import list_open
from skep.netproxy.network.departures import PROBED_LIMIT, DepartureWatcher
from skep.runtime.env import Env
from tests.support.simulated import in_simulation
from tests.unit.netproxy.network.endpoints import N2, WEB, task

(GONE,) = task("gone", N2, app="10.0.2.1").attachments


class Connections:
    """Connections that were in use at the start, to addresses whose probes fail at once."""

    def __init__(self, env: Env, open_to: list[Attachment], errors: int) -> None:
        self.open_to, self._errors = open_to, errors
        self.addresses: list[Attachment] = []
        self._now, self._used_at = env.now, env.now()

    async def find_open(self, addresses: Set[Attachment]) -> Connections:
        self._errors -= 1
        if self._errors >= 0:
            raise OSError(errno.ENOBUFS, "no buffer space")
        self.addresses = [address for address in self.open_to if address in addresses]
        return self

    async def is_answering(self, address: Attachment, deadline_s: float) -> bool:
        return False

    async def verify(self, addresses: Collection[Attachment]) -> None:
        assert not addresses

    async def reset(self, addresses: Collection[Attachment], silent_s: float) -> None:
        if self._now() - self._used_at >= silent_s:
            self.open_to = [address for address in self.open_to if address not in addresses]


def check_reset(*, errors: int = 0, successors: int = 0) -> None:
    """Check that only `GONE` is reset, and not the addresses of unreachable successors."""

    async def run(env: Env) -> None:
        tasks = tuple(task(f"t{n}", N2, app=f"10.0.1.{n}") for n in range(successors))
        inherited = [item.attachments[0] for item in tasks]
        connections = Connections(env, [*inherited, GONE], errors)
        watcher = DepartureWatcher(env, Mock(connections=connections), lambda _: 0, asyncio.Lock())
        watcher.set_snapshot(ClusterSnapshot(1, {WEB.service_id: replace(WEB, endpoints=tasks)}))
        watcher.add(connections.open_to)
        running = env.spawn("departures", watcher.run())
        await asyncio.sleep(10.0)
        running.cancel()
        assert connections.open_to == inherited

    in_simulation(run)


def test_recently_used_connection_is_reset_if_the_probe_fails_at_once() -> None:
    check_reset()


def test_failed_listing_is_repeated() -> None:
    check_reset(errors=3)


def test_unreachable_successors_do_not_hold_up_other_addresses() -> None:
    check_reset(successors=PROBED_LIMIT)


def test_departures_of_a_snapshot_are_saved_before_it_is_applied() -> None:
    async def run(env: Env) -> None:
        watcher = DepartureWatcher(env, Mock(), lambda _: 0, asyncio.Lock())
        serving = replace(
            WEB, endpoints=(task("gone", N2, app=GONE.address),), inactive_endpoints=()
        )
        watcher.set_snapshot(ClusterSnapshot(1, {WEB.service_id: serving}))
        assert watcher.list_pending(ClusterSnapshot(2)) == (GONE,)

    in_simulation(run)


def test_unmounted_namespace_has_no_connections(tmp_path: Path) -> None:
    (tmp_path / "task").touch()
    assert list_open(str(tmp_path / "task"), {GONE.address: GONE}) == []
