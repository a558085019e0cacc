"""Per-service kernel counters, read when metrics are scraped.

The scraper reads them on its own thread so that it blocks neither the event loop nor rule updates.
The threads share only file descriptors, which stay open until `close`.
"""

from __future__ import annotations

import logging
import threading
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import astuple, dataclass, replace
from typing import TypeVar

from skep.errors import Retryable
from skep.netproxy.core.stats import Stats, TrafficStats, VipStats
from skep.netproxy.kernel.ingress.adapters.ingress import Ingress
from skep.netproxy.kernel.vips.adapters.modes import VipMode
from skep.netproxy.kernel.vips.core.scopes import VipKey

log = logging.getLogger(__name__)
T = TypeVar("T", VipStats, TrafficStats)


@dataclass(frozen=True, slots=True)
class Owners:
    """The name of the service that owns each virtual IP and published port."""

    vips: Mapping[VipKey, str]
    ports: Mapping[str, str]  # keyed by port, such as "80/tcp"


class Counters:
    """Counters for published ports and virtual IPs. `read` is thread-safe."""

    def __init__(self, ports: Ingress, vips: VipMode) -> None:
        self._ports = ports
        self._vips = vips
        self._last = Stats()
        self._is_closed = False
        self._lock = threading.Lock()

    def read(self, owners: Owners) -> Stats:
        """Return the current counters, or the previous values if the kernel cannot be read.

        Blocks for a few milliseconds.
        """
        with self._lock:
            if not self._is_closed:
                try:
                    self._last = self._read(owners)
                except (OSError, Retryable) as error:
                    log.warning("counters=unread why=%r", str(error))
            return self._last

    def close(self) -> None:
        """Wait for any in-progress read and disable further reads.

        The file descriptors can be closed afterward.
        """
        with self._lock:
            self._is_closed = True

    def _read(self, owners: Owners) -> Stats:
        ports, strays = self._ports.counters()
        vips = self._vips.counters()
        return Stats(
            vips=_by_service(VipStats, vips.connects, owners),
            traffic=_by_service(TrafficStats, vips.traffic, owners),
            ports=tuple(
                replace(port, service_name=owners.ports[port.port])
                for port in ports
                if port.port in owners.ports
            ),
            strays=strays + vips.strays,
        )


def _by_service(kind: type[T], counters: Mapping[VipKey, T], owners: Owners) -> dict[str, T]:
    """Sum the counters by service. A service has one virtual IP on each of its networks."""
    rows_by_service = defaultdict(list)
    for key, stats in counters.items():
        if name := owners.vips.get(key):
            rows_by_service[name].append(astuple(stats))
    return {
        name: kind(*map(sum, zip(*stats, strict=True))) for name, stats in rows_by_service.items()
    }
