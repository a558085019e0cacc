"""Tests for per-service kernel counters, including when the kernel cannot be read."""

from __future__ import annotations

from typing import cast

from skep.errors import Retryable
from skep.netproxy.core.stats import PortStats, Stats, VipStats
from skep.netproxy.kernel.adapters.counters import Counters, Owners
from skep.netproxy.kernel.ingress.adapters.ingress import Ingress
from skep.netproxy.kernel.vips.adapters.modes import VipMode
from skep.netproxy.kernel.vips.core.scopes import VipCounters

OWNERS = Owners(
    {(1, "10.0.0.2"): "web", (2, "10.0.1.2"): "web", (1, "10.0.0.3"): "api"}, {"80/tcp": "web"}
)


class _Ports:
    def counters(self) -> tuple[tuple[PortStats, ...], int]:
        # The second port no longer belongs to any service.
        return (PortStats("", "80/tcp", 2, 4, 400), PortStats("", "53/udp", 1, 1, 1)), 5


class _Vips:
    def __init__(self) -> None:
        self.failure: Retryable | None = None

    def counters(self) -> VipCounters:
        if self.failure is not None:
            raise self.failure
        connects = {
            (1, "10.0.0.2"): VipStats(1, 0, 3),
            (2, "10.0.1.2"): VipStats(10, 2, 0),
            (1, "10.0.0.3"): VipStats(0, 7, 0),
            (9, "10.9.9.9"): VipStats(100, 0, 0),
        }
        return VipCounters(connects, strays=3)


def counters_of(vips: _Vips) -> Counters:
    return Counters(cast(Ingress, _Ports()), cast(VipMode, vips))


EXPECTED_STATS = Stats(
    vips={"web": VipStats(11, 2, 3), "api": VipStats(0, 7, 0)},
    ports=(PortStats("web", "80/tcp", 2, 4, 400),),
    strays=8,
)


def test_service_counters_are_summed_over_its_vips() -> None:
    assert counters_of(_Vips()).read(OWNERS) == EXPECTED_STATS


def test_last_counters_are_kept_while_kernel_is_unreadable() -> None:
    kernel = _Vips()
    counters = counters_of(kernel)
    counters.read(OWNERS)
    kernel.failure = Retryable("not now")
    assert counters.read(OWNERS) == EXPECTED_STATS
    kernel.failure = None
    counters.close()
    kernel.failure = Retryable("its descriptors are gone")
    assert counters.read(OWNERS) == EXPECTED_STATS
