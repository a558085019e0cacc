"""Ablations of the VXLAN filter and the host audit."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from skep.netproxy.kernel.host.adapters.host import Host
from skep.netproxy.kernel.host.adapters.vxlan_filter import FilterManager
from skep.netproxy.kernel.host.core import vxlan_table
from skep.netproxy.kernel.host.core.senders import Senders
from tests.sim.ablations.ablation import Ablation

SEEDS = range(40)


def _stub(owner: object, name: str, result: object = None) -> Callable[[pytest.MonkeyPatch], None]:
    return lambda patch: patch.setattr(owner, name, lambda *_: result)


HOSTS = {
    "the VXLAN filter stays open for unverified nodes": Ablation(
        _stub(Senders, "open_reason", ""), "vxlan-filter", SEEDS, ("cuts a working path",)
    ),
    "an open VXLAN filter stays open after a restart": Ablation(
        _stub(vxlan_table, "is_open", False), "vxlan-filter", SEEDS, ("cuts a working path",)
    ),
    "rejected VXLAN packets cause new challenges": Ablation(
        _stub(Senders, "request_recheck"), "vxlan-filter", SEEDS, ("nodes are still rejected",)
    ),
    "host drift is repaired": Ablation(
        _stub(Host, "forget"), "host-drift", SEEDS, ("drift is not repaired",)
    ),
    "host drift includes sysctls": Ablation(
        _stub(Host, "_find_drift", ()), "host-drift", SEEDS, ("drift is not", "does not name")
    ),
    "a deleted VXLAN filter triggers an audit": Ablation(
        _stub(FilterManager, "exists", True), "host-drift", SEEDS, ("within 3 s",)
    ),
}
