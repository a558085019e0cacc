"""Tests for which tasks the relay data plane accepts."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import cast

import pytest

from skep.domain.base import NetworkId, NodeId, ServiceId, TaskId
from skep.domain.messages.attach import AttachRequest
from skep.domain.messages.endpoints import NetworkEntry
from skep.domain.rows.objects import Attachment
from skep.errors import Retryable
from skep.netproxy.core.dataplane import AttachResult
from skep.netproxy.core.snapshot import ClusterSnapshot
from skep.netproxy.relay.adapters.plane import RelayPlane
from skep.netproxy.relay.adapters.pool import Relay, RelayConfig

NET = NetworkId("net")


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_task_on_an_encrypted_network_is_rejected(is_encrypted: bool) -> None:
    entry = NetworkEntry(
        network_id=NET, name="back", vni=9, subnet="10.0.1.0/24", is_encrypted=is_encrypted
    )
    request = AttachRequest(
        task_id=TaskId("t1"),
        service_id=ServiceId("s"),
        service_name="web",
        attachments=(Attachment(network_id=NET, address="10.0.1.2"),),
    )
    config = RelayConfig(NodeId("n"), "127.32.0.1", connection_limit=1)
    relay = cast("Relay", SimpleNamespace(config=config))
    plane = RelayPlane(relay, block=32, node_number=1, dns_port=53)
    attaching = plane.attach(request, ClusterSnapshot(networks={NET: entry}))
    if not is_encrypted:
        assert asyncio.run(attaching) == AttachResult()
        return
    with pytest.raises(Retryable, match=r"back is encrypted, .* the data plane runs in user space"):
        asyncio.run(attaching)
