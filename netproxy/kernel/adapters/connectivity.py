"""Applies plans to a node's links and relay.

Only the parts that changed since the previous plan are applied. Everything is reapplied after a
failure or an external change to the kernel state.
"""

from __future__ import annotations

from skep.domain.messages.netproxy_errors import NetproxyError, ingress_network_error
from skep.errors import Rejected, Retryable
from skep.netproxy.kernel.adapters.links import Links
from skep.netproxy.kernel.core.plan import KernelPlan
from skep.netproxy.kernel.core.subnets import link_to
from skep.netproxy.kernel.links.core.names import HOST_INGRESS
from skep.netproxy.kernel.links.core.overlays import TaskLink
from skep.netproxy.relay.adapters.pool import Relay
from skep.netproxy.relay.core.protocol import Listener


class Connectivity:
    """Reconciler for the links and the relay of one node. Calls must not overlap."""

    def __init__(self, links: Links, relay: Relay) -> None:
        self._links = links
        self._relay = relay
        # The last applied state, or None if it must be reapplied.
        self._connected: tuple[object, ...] | None = None
        self._served: tuple[Listener, ...] | None = None
        # This node's link to the ingress network.
        self._ingress_link: TaskLink | None = None

    async def connect(self, plan: KernelPlan) -> tuple[NetproxyError, ...]:
        """Set up the networks, peers and ingress link, and return any error messages."""
        desired = (plan.networks, plan.peers, plan.tunnel)
        problems: tuple[NetproxyError, ...] = ()
        try:
            # Always check the tunnel, because its process may have died.
            if plan.tunnel is not None or desired != self._connected:
                self._connected = None
                problems = await self._links.apply(plan)
                self._connected = None if problems else desired
            if plan.ingress is not None and plan.ingress_address:
                link = link_to(plan.ingress, plan.ingress_address, HOST_INGRESS)
                if link != self._ingress_link:
                    self._ingress_link = None
                    # Another process may have deleted the egress and ingress interfaces.
                    await self._links.repair_egress()
                    await self._links.ensure_ingress(link)
                    self._ingress_link = link
        except (OSError, Retryable, Rejected) as error:
            problems = (ingress_network_error(f"networks: {error}"),)
        return problems

    async def serve(self, plan: KernelPlan) -> tuple[NetproxyError, ...]:
        """Apply the plan's listeners to the relay and return any error messages."""
        has_all_workers = len(self._relay.worker_pids) == self._relay.worker_count
        if plan.listeners is self._served and has_all_workers:
            return ()
        self._served = None
        problems = await self._relay.serve(plan.listeners)
        self._served = None if problems else plan.listeners
        return problems

    def invalidate(self) -> None:
        """Invalidate the cached link state after a failure, so that it is reapplied."""
        self._connected = None

    def forget(self) -> None:
        """Invalidate all cached state after an external change to the kernel state."""
        self._connected = self._served = self._ingress_link = None
