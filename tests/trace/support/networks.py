"""Creates networks, and reads the addresses that were allocated on them."""

from __future__ import annotations

from typing import Any

from skep.domain.rows.objects import Network
from skep.domain.spec.service import NetworkSpec
from tests.trace.support.events import stage_with_nodes
from tests.trace.support.stage import Stage


def stage_with(*networks: NetworkSpec, nodes: int = 2) -> Stage:
    stage = stage_with_nodes(nodes)
    stage.run()
    for network in networks:
        stage.create_network(network)
    stage.run()
    return stage


def net(name: str = "back", **changes: Any) -> NetworkSpec:
    return NetworkSpec(name=name, **changes)


def row(stage: Stage, name: str = "back") -> Network:
    network = stage.network(name)
    assert network is not None
    return network


def addresses(stage: Stage, network: str = "back", service: str = "web") -> list[str]:
    """Return the addresses of a service's non-terminal tasks, in slot order."""
    network_id = row(stage, network).id
    return [
        attachment.address
        for task in stage.tasks(service)
        if not task.is_terminal
        for attachment in task.attachments
        if attachment.network_id == network_id
    ]
