"""Tests for the path probes, in real namespaces."""

from __future__ import annotations

import contextlib

from skep.domain.base import NodeId
from skep.domain.rows.datapaths import PathTransport
from skep.netproxy.core.probes import PathKey, PathProbe, ProbeTarget, Signal
from skep.netproxy.kernel.adapters.prober import KernelProber
from skep.netproxy.kernel.links.adapters.node_config import NodeConfig
from skep.netproxy.kernel.links.core.names import HOST_INGRESS
from tests.support.local_cluster import eventually
from tests.support.netns import lab, needs_namespaces

pytestmark = needs_namespaces()

PEER, VXLAN = "10.255.0.2", PathTransport.VXLAN


def test_probes_follow_a_lowered_mtu() -> None:
    with lab(2) as nodes, contextlib.ExitStack() as stack:
        own, peer = nodes.path("n1"), nodes.path("n2")
        for namespace, script in (
            (own, f"link add {HOST_INGRESS} up mtu 1450 type veth peer name far netns {peer.name}"),
            (own, f"address add 10.255.0.1/24 dev {HOST_INGRESS}"),
            (peer, "link set dev far up mtu 1300"),
            (peer, f"address add {PEER}/24 dev far"),
            # Like a peer that is unaware of the narrow path, it sends responses at full size.
            (peer, "route replace 10.255.0.0/24 dev far mtu lock 1450"),
        ):
            nodes.command(namespace, "ip", *script.split())
        prober = KernelProber(NodeConfig("n1", "10.200.0.1", namespace=own), bytes(8))
        stack.callback(prober.retain, ())
        target = ProbeTarget(PathKey(NodeId("n2"), VXLAN), PEER, peer_mtu=1500)

        def probe() -> Signal:
            prober.send([PathProbe(target, is_thorough=True, number=7)])
            return prober.collect().get((PEER, VXLAN), Signal.NONE)

        eventually(lambda: probe() == Signal.SMALL, 10.0)
        nodes.command(own, "ip", "link", "set", HOST_INGRESS, "mtu", "1300")
        eventually(lambda: Signal.FULL in probe(), 10.0)
        pings = [response for response in prober.take_responses() if not response.is_fallback]
        assert {(response.source, response.number) for response in pings} == {((PEER, VXLAN), 7)}
        assert all(response.rtt_s for response in pings)
