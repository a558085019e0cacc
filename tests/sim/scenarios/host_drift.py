"""Other software changes a host's sysctls and VXLAN filter, and sometimes prevents their repair.

Drift must be repaired or reported to the managers, and `network doctor` must always name it.
"""

from __future__ import annotations

import asyncio
from random import Random

import pytest

from skep.domain.messages.endpoints import NetworkQuery
from tests.sim.cluster.cluster import errors_are_problems
from tests.sim.cluster.host import SYSCTLS, SimHost, make_node
from tests.sim.environment.world import Violation, World

PEER, OUTSIDER = make_node(2), "203.0.113.66"
TARGETS = (*SYSCTLS, "table", "input", "received", "nodes")
# These changes must not wait for the periodic audit.
URGENT = ("ipv4/ip_forward", "table")
URGENT_S, PERIODIC_S = 3, 62


async def host_drift(world: World) -> None:
    """Change each setting once, in random order."""
    with errors_are_problems(world), pytest.MonkeyPatch.context() as patch:
        host, rng = SimHost(world, patch), world.rng("drift")
        host.publish([PEER], [])
        await host.restart()
        for target in rng.sample(TARGETS, len(TARGETS)):
            await asyncio.sleep(rng.uniform(8.0, 20.0))
            is_locked = rng.random() < 0.4
            world.trace.note("drift", f"{target} locked={is_locked}")
            _change(host, target)
            host.table.is_read_only, host.locked = is_locked, set(SYSCTLS if is_locked else ())
            await _check_response(host, rng, target)
            host.table.is_read_only, host.locked = False, set()
            await _wait_for_audit(host, PERIODIC_S, is_repairable=True)


def _change(host: SimHost, target: str) -> None:
    if target in SYSCTLS:
        host.sysctls[target] = 0
    elif target == "table":
        host.table.contents = {}
    else:
        host.table.contents[target] = []


async def _check_response(host: SimHost, rng: Random, target: str) -> None:
    event = rng.choice(("none", "none", "doctor", "restart"))
    if event == "restart":
        await host.restart()
    elif event == "doctor":
        await _check_doctor(host)
    # A new process verifies the other nodes before it closes a filter that it did not find closed.
    is_urgent = target in URGENT and event != "restart"
    await _wait_for_audit(
        host, URGENT_S if is_urgent else PERIODIC_S, is_repairable=not host.locked
    )
    await _check_doctor(host)


async def _wait_for_audit(host: SimHost, within_s: int, *, is_repairable: bool) -> None:
    for _ in range(within_s):
        await asyncio.sleep(1.0)
        drift, reported = _find_drift(host), " ".join(map(str, host.problems))
        if not (drift or reported) if is_repairable else drift in reported:
            return
    outcome = "repaired" if is_repairable else "reported"
    raise Violation(f"drift is not {outcome} within {within_s} s: {drift!r}, {host.problems}")


async def _check_doctor(host: SimHost) -> None:
    diagnosis = await host.network.diagnose(NetworkQuery(id="doctor"))
    if (drift := _find_drift(host)) not in " ".join(diagnosis.differences):
        raise Violation(f"network doctor does not name {drift}")


def _find_drift(host: SimHost) -> str:
    """Return the name of the broken setting, or "" if the host works."""
    if host.table.accepts(OUTSIDER) or not host.table.accepts(PEER.address):
        return "VXLAN filter"
    return next((name.replace("/", ".") for name, value in host.sysctls.items() if not value), "")
